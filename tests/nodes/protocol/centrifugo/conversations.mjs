// Scenes about conversations with Centrifugo's JavaScript client. Each prints what a program would see.
//
// Arguments: the client address, the admin address, the secret of tokens, and the scene.

import { createHmac, randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import WebSocket from "ws";

const [listen, admin, secret, scene] = process.argv.slice(2);
// Ends this process if the test has died.
setTimeout(() => process.exit(1), 300_000).unref();
const say = (name, value) => console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const until = async (condition) => {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 10));
};
const codeOf = (promise) => promise.then(() => "allowed", ({ code }) => code);

async function call(method, path, body) {
  const headers = { "content-type": "application/json" };
  const answer = await fetch(`http://${admin}/v1/${path}`, { method, headers, body: body && JSON.stringify(body) });
  if (!answer.ok) throw new Error(`${method} ${path}: ${await answer.text()}`);
  return answer.json();
}

function sign(claims) {
  const parts = [{ alg: "HS256" }, { exp: Math.ceil(Date.now() / 1000) + 3600, ...claims }];
  const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
}

async function create(protocol, claims) {
  const { Centrifuge } = await import(protocol === "json" ? "centrifuge" : "centrifuge/build/protobuf");
  const options = { websocket: WebSocket, token: sign(claims), minReconnectDelay: 50, maxReconnectDelay: 500, timeout: 30_000 };
  return new Centrifuge(`ws://${listen}/connection/websocket`, options);
}

async function chat(protocol) {
  const encode = (data) => (protocol === "json" ? data : new TextEncoder().encode(JSON.stringify(data)));
  const decode = (data) => (protocol === "json" ? (data ?? null) : JSON.parse(new TextDecoder().decode(data)));
  const [full, short] = [(name) => `${protocol}-${name}`, (name) => name.slice(protocol.length + 1)];
  const member = (method, room, body, user = "alice") => call(method, `rooms/${full(room)}/members/${full(user)}`, body);
  const send = (room, fields) => call("POST", "send", { from: "bob", id: randomUUID(), to: { room: full(room) }, ...fields });
  const shown = ({ data, tags }) => {
    const words = [tags["ringpost.type"], tags["ringpost.target"], String(decode(data)), tags["ringpost.state"]];
    return words.filter(Boolean).join(" ");
  };

  for (const room of ["a", "b", "named"]) await member("PUT", room);
  await member("PUT", "c", { rights: "r" });
  await send("new", { body: "earlier" });
  const client = await create(protocol, { sub: full("alice"), channels: [full("named")], rooms: { [full("lobby")]: "r" } });
  const rpc = async (method, data) => decode((await client.rpc(`ringpost.${method}`, encode(data))).data);
  const [heard, events, subscribed] = [[], [], new Map()];
  // Waits for so many lines, and returns all since the last call.
  const take = async (count) => (await until(() => heard.length >= count), heard.splice(0));
  client.on("subscribed", (it) => it.channel[0] === "#" || subscribed.set(short(it.channel), it));
  client.on("unsubscribed", ({ channel }) => heard.push(`- ${short(channel)}`));
  client.on("publication", (it) => heard.push(`${short(it.channel)} ${shown(it)}`));
  client.on("message", ({ data }) => events.push(`${decode(data).type} ${short(decode(data).user)}`));
  client.connect();
  await until(() => subscribed.size >= 4);
  say("connected", [...subscribed].filter(([, it]) => it.recoverable && it.streamPosition.epoch).map(([room]) => room).sort());

  const own = client.newSubscription(full("named"));
  own.on("publication", () => heard.push("twice"));
  own.subscribe();
  say("own subscription to the token's channel", (await next(own, "unsubscribed")).code);
  const lobby = client.newSubscription(full("lobby"));
  lobby.subscribe();
  await Promise.race([next(lobby, "subscribed"), next(lobby, "unsubscribed")]);
  say("beyond the conversations", lobby.state);
  const present = Object.values((await client.presence(full("a"))).clients).map(({ user }) => short(user));
  const refused = [client.publish(full("c"), encode(1)), client.history(full("new")), client.presence(full("new"))];
  say("rights", [...(await Promise.all(refused.map(codeOf))), present]);

  client.once("subscribed", ({ channel }) => heard.push(`+ ${short(channel)}`));
  await member("PUT", "new", { history: false });
  await send("new", { body: "later" });
  say("added", await take(2));
  say("hidden", (await client.history(full("new"), { limit: 10 })).publications.map(shown));

  await client.publish(full("a"), encode("mine"));
  const changes = [
    ["a", { id: "q", body: "draft", open: true }],
    ["a", { type: "append", target: "q", text: ", more" }],
    ["a", { type: "cancel", target: "q" }],
    ["a", { type: "edit", target: "q", body: "secret" }],
    ["named", { body: "once" }],
  ];
  for (const [index, [room, fields]] of changes.entries()) {
    await send(room, fields);
    await until(() => heard.length >= index + 2);
  }
  // The node may send the whole text in place of an append.
  say("changes", heard.splice(0).map((it) => it.replace("changed q draft, more open", "appended q , more")));

  const { unread, rooms, next: after } = await rpc("rooms", { limit: 1 });
  say("rooms", [unread, short(rooms[0].room), rooms.length, typeof after === "string"]);
  const { epoch, offset } = await client.history(full("a"), { limit: 0 });
  const position = { epoch, offset: Number(offset) };
  const { status } = await rpc("read", { room: full("a"), ...position });
  const wrong = [rpc("read", { room: full("lobby"), ...position }), rpc("read", { room: full("a") }), rpc("rooms", [])];
  const codes = await Promise.all(wrong.map(codeOf));
  say("read", [status, (await rpc("rooms", null)).unread, ...codes]);
  await member("PUT", "a", undefined, "carol");
  await until(() => events.length >= 2);
  say("events", events);

  client.disconnect();
  subscribed.clear();
  await send("a", { type: "delete", target: "q" });
  await send("a", { body: "missed" });
  await member("DELETE", "b");
  await member("DELETE", "new");
  await send("new", { body: "hidden from the recovery" });
  await member("PUT", "new", { history: false });
  client.connect();
  say("away", await take(3));
  say("recovered", [...subscribed].filter(([, it]) => it.recovered).map(([room]) => room).sort());
  say("history", (await client.history(full("a"), { limit: 10 })).publications.map(shown));
  say("history since", (await client.history(full("a"), { limit: 10, since: position })).publications.map(shown));

  await member("DELETE", "a");
  await send("a", { body: "too late" });
  await send("c", { body: "end" });
  say("removed", await take(2));
  say("not a member", await Promise.all([client.publish(full("a"), encode(1)), client.history(full("a"))].map(codeOf)));
  client.disconnect();
}

async function reactions(protocol) {
  const encode = (data) => (protocol === "json" ? data : new TextEncoder().encode(JSON.stringify(data)));
  const decode = (data) => (protocol === "json" ? data : JSON.parse(new TextDecoder().decode(data)));
  const room = protocol;
  const send = (fields) => call("POST", "send", { from: "bob", id: randomUUID(), to: { room }, ...fields });
  const tagsOf = ({ tags }, ...names) => names.map((name) => tags[`ringpost.${name}`]).join(" ");
  await call("PUT", `rooms/${room}/members/alice`);
  const client = await create(protocol, { sub: "alice" });
  const rpc = async (method, data) => decode((await client.rpc(`ringpost.${method}`, encode(data))).data);
  const [publications, events] = [[], []];
  const take = async (list) => (await until(() => list.length > 0), list.shift());
  client.on("publication", (publication) => publications.push(publication));
  client.on("message", ({ data }) => events.push(decode(data)));
  client.connect();
  await next(client, "subscribed");

  await send({ id: "m", body: "hello", mentions: ["alice"], silent: true });
  say("message", tagsOf(await take(publications), "mentions", "silent"));
  const reaction = { room, author: "bob", target: "m", name: "👍" };
  for (const on of [undefined, false, true]) {
    const { status } = await rpc("react", { ...reaction, on });
    const publication = await take(publications);
    const tags = tagsOf(publication, "type", "from", "author", "target", "name", "on", "count");
    say(status, [tags, decode(publication.data).count]);
  }

  await call("PATCH", `rooms/${room}/data`, { title: "Tea" });
  const { status } = await rpc("prefs", { room, alerts: "none", data: { pinned: true } });
  for (const event of [await take(events), await take(events)]) say(event.type, [event.room === room, event.alerts, event.data]);
  const [entry] = (await rpc("rooms", {})).rooms;
  say(status, [entry.data, entry.prefs]);
  const wrong = [
    rpc("react", { ...reaction, name: "" }),
    rpc("react", { ...reaction, room: "other" }),
    rpc("prefs", { room, alerts: "some" }),
    rpc("prefs", { room: "other", alerts: "none" }),
  ];
  say("refused", await Promise.all(wrong.map(codeOf)));

  client.disconnect();
  await send({ type: "react", target: "m", name: "👍" });
  client.connect();
  const recovered = await take(publications);
  say(tagsOf(recovered, "type", "target", "reactions"), decode(recovered.data));
  client.disconnect();
  await call("DELETE", `rooms/${room}`);
}

const scenes = {
  async reactions() {
    await reactions("json");
    await reactions("protobuf");
  },

  async chat() {
    await chat("json");
    await chat("protobuf");
  },

  // A program that subscribes by itself, before and after its user becomes a member.
  async own() {
    const send = (body) => call("POST", "send", { from: "bob", id: randomUUID(), to: { room: "a" }, body });
    const client = await create("json", { sub: "alice", rooms: { a: "r" } });
    const [own, heard] = [client.newSubscription("a"), []];
    const hear = async (body) => (await send(body), until(() => heard.includes(body)));
    client.on("publication", ({ data }) => heard.push(`not its own: ${data}`));
    own.on("publication", ({ data }) => heard.push(data));
    own.on("subscribed", ({ recovered }) => heard.push(recovered ? "recovered" : "new"));
    own.on("unsubscribed", ({ code }) => (say("unsubscribed", code), process.exit(1)));
    own.subscribe();
    client.connect();
    await own.ready();
    await call("PUT", "rooms/a/members/alice");
    await hear(1);
    for (const number of [2, 4]) {
      client.disconnect();
      await send(number);
      client.connect();
      await until(() => heard.includes(number));
      await hear(number + 1);
    }
    await call("DELETE", "rooms/a/members/alice");
    await hear(6);
    say("heard", heard);
  },

  async many() {
    const rooms = Array.from({ length: 1000 }, () => randomUUID());
    for (let at = 0; at < rooms.length; at += 20) {
      await Promise.all(rooms.slice(at, at + 20).map((room) => call("PUT", `rooms/${room}/members/alice`)));
    }
    const client = await create("json", { sub: "alice" });
    const [subscribed, got] = [new Set(), []];
    client.on("subscribed", ({ channel, recoverable }) => recoverable && channel[0] !== "#" && subscribed.add(channel));
    client.on("publication", ({ data }) => got.push(data));
    client.on("disconnected", ({ code }) => code === 0 || say("disconnected", code));
    client.connect();
    await until(() => subscribed.size === rooms.length);
    say("subscribed", subscribed.size);

    const sendTo = (some, name) => {
      return call("POST", "send", some.map((room) => ({ from: "bob", id: name, to: { room }, body: `${name} ${room}` })));
    };
    client.disconnect();
    subscribed.clear();
    await sendTo(rooms.slice(0, 100), "first");
    client.connect();
    await until(() => subscribed.size === rooms.length && got.length >= 100);
    say("recovered", subscribed.size);

    client.disconnect();
    subscribed.clear();
    await sendTo(rooms.slice(50, 150), "second");
    say("away");
    await until(() => existsSync("killed"));
    client.connect();
    await until(() => subscribed.size === rooms.length && new Set(got).size >= 200);
    say("messages", [got.length, new Set(got).size]);
  },
};

await scenes[scene]();
process.exit(0);
