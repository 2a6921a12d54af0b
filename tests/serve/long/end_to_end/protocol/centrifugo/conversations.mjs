// Conversation scenarios for the Centrifugo JavaScript SDK. Each prints what an application would
// see.
//
// Arguments: the client address, the admin address, the token secret, and the scenario.

import { createHmac, randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import WebSocket from "ws";

const [listen, admin, secret, scenario] = process.argv.slice(2);
// Exit eventually if the test process has died.
setTimeout(() => process.exit(1), 300_000).unref();
const print = (name, value) =>
  console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const until = async (condition) => {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 10));
};
const codeOf = (promise) =>
  promise.then(
    () => "allowed",
    ({ code }) => code,
  );

async function call(method, path, body) {
  const headers = { "content-type": "application/json" };
  const response = await fetch(`http://${admin}/v1/${path}`, {
    method,
    headers,
    body: body && JSON.stringify(body),
  });
  if (!response.ok) throw new Error(`${method} ${path}: ${await response.text()}`);
  return response.json();
}

function sign(claims) {
  const parts = [{ alg: "HS256" }, { exp: Math.ceil(Date.now() / 1000) + 3600, ...claims }];
  const signed = parts
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
}

async function create(protocol, claims) {
  const { Centrifuge } = await import(
    protocol === "json" ? "centrifuge" : "centrifuge/build/protobuf"
  );
  const options = {
    websocket: WebSocket,
    token: sign(claims),
    minReconnectDelay: 50,
    maxReconnectDelay: 500,
    timeout: 30_000,
  };
  return new Centrifuge(`ws://${listen}/connection/websocket`, options);
}

async function chat(protocol) {
  const encode = (data) =>
    protocol === "json" ? data : new TextEncoder().encode(JSON.stringify(data));
  const decode = (data) =>
    protocol === "json" ? (data ?? null) : JSON.parse(new TextDecoder().decode(data));
  const [full, short] = [
    (name) => `${protocol}-${name}`,
    (name) => name.slice(protocol.length + 1),
  ];
  const member = (method, room, body, user = "alice") =>
    call(method, `rooms/${full(room)}/members/${full(user)}`, body);
  const send = (room, fields) =>
    call("POST", "send", { from: "bob", id: randomUUID(), to: { room: full(room) }, ...fields });
  const describe = ({ data, tags }) => {
    const words = [
      tags["ringpost.type"],
      tags["ringpost.target"],
      String(decode(data)),
      tags["ringpost.state"],
    ];
    return words.filter(Boolean).join(" ");
  };

  for (const room of ["a", "b", "named"]) await member("PUT", room);
  await member("PUT", "c", { permissions: "r" });
  await send("new", { body: "earlier" });
  const client = await create(protocol, {
    sub: full("alice"),
    channels: [full("named")],
    rooms: { [full("lobby")]: "r" },
  });
  const rpc = async (method, data) =>
    decode((await client.rpc(`ringpost.${method}`, encode(data))).data);
  const [received, events, subscribed] = [[], [], new Map()];
  // Waits for `count` lines, then returns everything received since the last call.
  const take = async (count) => (await until(() => received.length >= count), received.splice(0));
  client.on("subscribed", (it) => it.channel[0] === "#" || subscribed.set(short(it.channel), it));
  client.on("unsubscribed", ({ channel }) => received.push(`- ${short(channel)}`));
  client.on("publication", (it) => received.push(`${short(it.channel)} ${describe(it)}`));
  client.on("message", ({ data }) => {
    const event = decode(data);
    for (const { user } of event.reads ?? [event]) events.push(`${event.type} ${short(user)}`);
  });
  client.connect();
  await until(() => subscribed.size >= 4);
  print(
    "connected",
    [...subscribed]
      .filter(([, it]) => it.recoverable && it.streamPosition.epoch)
      .map(([room]) => room)
      .sort(),
  );

  const own = client.newSubscription(full("named"));
  own.on("publication", () => received.push("twice"));
  own.subscribe();
  print("own subscription to the token's channel", (await next(own, "unsubscribed")).code);
  const lobby = client.newSubscription(full("lobby"));
  lobby.subscribe();
  await Promise.race([next(lobby, "subscribed"), next(lobby, "unsubscribed")]);
  print("beyond the conversations", lobby.state);
  const present = Object.values((await client.presence(full("a"))).clients).map(({ user }) =>
    short(user),
  );
  const rejected = [
    client.publish(full("c"), encode(1)),
    client.history(full("new")),
    client.presence(full("new")),
  ];
  print("permissions", [...(await Promise.all(rejected.map(codeOf))), present]);

  client.once("subscribed", ({ channel }) => received.push(`+ ${short(channel)}`));
  await member("PUT", "new", { history: false });
  await send("new", { body: "later" });
  print("added", await take(2));
  print("hidden", (await client.history(full("new"), { limit: 10 })).publications.map(describe));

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
    await until(() => received.length >= index + 2);
  }
  // The node may send the full text instead of an append.
  print(
    "changes",
    received.splice(0).map((it) => it.replace("changed q draft, more open", "appended q , more")),
  );

  const { unread, rooms, next: after } = await rpc("rooms", { limit: 1 });
  print("rooms", [unread, short(rooms[0].room), rooms.length, typeof after === "string"]);
  const { epoch, offset } = await client.history(full("a"), { limit: 0 });
  const position = { epoch, offset: Number(offset) };
  const { status } = await rpc("read", { room: full("a"), ...position });
  const invalid = [
    rpc("read", { room: full("lobby"), ...position }),
    rpc("read", { room: full("a") }),
    rpc("rooms", []),
  ];
  const codes = await Promise.all(invalid.map(codeOf));
  print("read", [status, (await rpc("rooms", null)).unread, ...codes]);
  await member("PUT", "a", undefined, "carol");
  await until(() => events.length >= 2);
  print("events", events);

  client.disconnect();
  subscribed.clear();
  await send("a", { type: "delete", target: "q" });
  await send("a", { body: "missed" });
  await member("DELETE", "b");
  await member("DELETE", "new");
  await send("new", { body: "hidden from the recovery" });
  await member("PUT", "new", { history: false });
  client.connect();
  print("away", await take(3));
  print(
    "recovered",
    [...subscribed]
      .filter(([, it]) => it.recovered)
      .map(([room]) => room)
      .sort(),
  );
  print("history", (await client.history(full("a"), { limit: 10 })).publications.map(describe));
  print(
    "history since",
    (await client.history(full("a"), { limit: 10, since: position })).publications.map(describe),
  );

  await member("DELETE", "a");
  await send("a", { body: "too late" });
  await send("c", { body: "end" });
  print("removed", await take(2));
  print(
    "not a member",
    await Promise.all(
      [client.publish(full("a"), encode(1)), client.history(full("a"))].map(codeOf),
    ),
  );
  client.disconnect();
}

async function reactions(protocol) {
  const encode = (data) =>
    protocol === "json" ? data : new TextEncoder().encode(JSON.stringify(data));
  const decode = (data) =>
    protocol === "json" ? data : JSON.parse(new TextDecoder().decode(data));
  const room = protocol;
  const send = (fields) =>
    call("POST", "send", { from: "bob", id: randomUUID(), to: { room }, ...fields });
  const tagsOf = ({ tags }, ...names) => names.map((name) => tags[`ringpost.${name}`]).join(" ");
  await call("PUT", `rooms/${room}/members/alice`);
  const client = await create(protocol, { sub: "alice" });
  const rpc = async (method, data) =>
    decode((await client.rpc(`ringpost.${method}`, encode(data))).data);
  const [publications, events] = [[], []];
  const take = async (list) => (await until(() => list.length > 0), list.shift());
  client.on("publication", (publication) => publications.push(publication));
  client.on("message", ({ data }) => events.push(decode(data)));
  client.connect();
  await next(client, "subscribed");

  await send({ id: "m", body: "hello", mentions: ["alice"], silent: true });
  print("message", tagsOf(await take(publications), "mentions", "silent"));
  const reaction = { room, author: "bob", target: "m", name: "👍" };
  for (const on of [undefined, false, true]) {
    const { status } = await rpc("react", { ...reaction, on });
    const publication = await take(publications);
    const tags = tagsOf(publication, "type", "from", "author", "target", "name", "on", "count");
    print(status, [tags, decode(publication.data).count]);
  }

  await call("PATCH", `rooms/${room}/data`, { title: "Tea" });
  const { status } = await rpc("prefs", { room, alerts: "none", data: { pinned: true } });
  for (const event of [await take(events), await take(events)])
    print(event.type, [event.room === room, event.alerts, event.data]);
  const [entry] = (await rpc("rooms", {})).rooms;
  print(status, [entry.data, entry.prefs]);
  const invalid = [
    rpc("react", { ...reaction, name: "" }),
    rpc("react", { ...reaction, room: "other" }),
    rpc("prefs", { room, alerts: "some" }),
    rpc("prefs", { room: "other", alerts: "none" }),
  ];
  print("rejected", await Promise.all(invalid.map(codeOf)));

  client.disconnect();
  await send({ type: "react", target: "m", name: "👍" });
  client.connect();
  const recovered = await take(publications);
  print(tagsOf(recovered, "type", "target", "reactions"), decode(recovered.data));
  client.disconnect();
  await call("DELETE", `rooms/${room}`);
}

const scenarios = {
  async reactions() {
    await reactions("json");
    await reactions("protobuf");
  },

  async chat() {
    await chat("json");
    await chat("protobuf");
  },

  // An application that subscribes explicitly, before and after its user becomes a member.
  async own() {
    const send = (body) =>
      call("POST", "send", { from: "bob", id: randomUUID(), to: { room: "a" }, body });
    const client = await create("json", { sub: "alice", rooms: { a: "r" } });
    const [own, received] = [client.newSubscription("a"), []];
    const sendAndAwait = async (body) => (await send(body), until(() => received.includes(body)));
    client.on("publication", ({ data }) => received.push(`not its own: ${data}`));
    own.on("publication", ({ data }) => received.push(data));
    own.on("subscribed", ({ recovered }) => received.push(recovered ? "recovered" : "new"));
    own.on("unsubscribed", ({ code }) => (print("unsubscribed", code), process.exit(1)));
    own.subscribe();
    client.connect();
    await own.ready();
    await call("PUT", "rooms/a/members/alice");
    await sendAndAwait(1);
    for (const number of [2, 4]) {
      client.disconnect();
      await send(number);
      client.connect();
      await until(() => received.includes(number));
      await sendAndAwait(number + 1);
    }
    await call("DELETE", "rooms/a/members/alice");
    await sendAndAwait(6);
    print("received", received);
  },

  async many() {
    const rooms = Array.from({ length: 1000 }, () => randomUUID());
    for (let at = 0; at < rooms.length; at += 20) {
      await Promise.all(
        rooms.slice(at, at + 20).map((room) => call("PUT", `rooms/${room}/members/alice`)),
      );
    }
    const client = await create("json", { sub: "alice" });
    const [subscribed, got] = [new Set(), []];
    client.on(
      "subscribed",
      ({ channel, recoverable }) => recoverable && channel[0] !== "#" && subscribed.add(channel),
    );
    client.on("publication", ({ data }) => got.push(data));
    client.on("disconnected", ({ code }) => code === 0 || print("disconnected", code));
    client.connect();
    await until(() => subscribed.size === rooms.length);
    print("subscribed", subscribed.size);

    const sendTo = (some, name) => {
      return call(
        "POST",
        "send",
        some.map((room) => ({ from: "bob", id: name, to: { room }, body: `${name} ${room}` })),
      );
    };
    client.disconnect();
    subscribed.clear();
    await sendTo(rooms.slice(0, 100), "first");
    client.connect();
    await until(() => subscribed.size === rooms.length && got.length >= 100);
    print("recovered", subscribed.size);

    client.disconnect();
    subscribed.clear();
    await sendTo(rooms.slice(50, 150), "second");
    print("away");
    await until(() => existsSync("killed"));
    client.connect();
    await until(() => subscribed.size === rooms.length && new Set(got).size >= 200);
    print("messages", [got.length, new Set(got).size]);
  },
};

await scenarios[scenario]();
process.exit(0);
