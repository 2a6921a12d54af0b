// Scenes about positions and renewals with Centrifugo's JavaScript client. Each prints what a program would see.
//
// Arguments: the scene, the client address, the admin address, and those of the scene.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [scene, listen, admin, ...rest] = process.argv.slice(2);
const say = (name, value) => console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const until = async (condition) => {
  while (!(await condition())) await new Promise((resolve) => setTimeout(resolve, 10));
};
const create = (options) =>
  new Centrifuge(`ws://${listen}/connection/websocket?user=alice`, { websocket: WebSocket, minReconnectDelay: 1, ...options });
const call = async (path, body) => {
  const post = body && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  return (await fetch(`http://${admin}/v1/${path}`, post)).json();
};
const send = (to, ...bodies) => call("send", bodies.map((body) => ({ from: "shop", id: randomUUID(), to, body })));

const scenes = {
  async rooms() {
    const client = create();
    client.connect();
    // Subscribes from a position, and returns what comes up to a message that is sent after that.
    const recover = async (room, since) => {
      const subscription = client.newSubscription(room, { since });
      const got = [];
      subscription.on("publication", ({ data, offset }) => got.push({ data, offset }));
      subscription.subscribe();
      const { wasRecovering, recovered, hasRecoveredPublications } = await next(subscription, "subscribed");
      await send({ room }, "live");
      const top = await client.history(room, { limit: 0 });
      await until(() => got.at(-1)?.offset === top.offset);
      client.removeSubscription(subscription);
      return [wasRecovering, recovered, hasRecoveredPublications, got.map((it) => it.data)];
    };
    await send({ room: "a" }, 1, 2, 3);
    const { offset } = (await client.history("a", { limit: 2 })).publications[1];
    say("no epoch, offset 0", await recover("a", { offset: 0, epoch: "" }));
    say("no epoch", await recover("a", { offset, epoch: "" }));
    say("foreign epoch", await recover("a", { offset: 1, epoch: "vLLsnNkQ" }));

    await send({ room: "short" }, 1);
    const old = await client.history("short", { limit: 0 });
    await send({ room: "short" }, 2, 3, 4, 5);
    say("gap", await recover("short", old));
    let loads = 0;
    const getState = async () => (loads++ ? client.history("short", { limit: 0 }) : old);
    const strict = client.newSubscription("short", { getState, minResubscribeDelay: 1, maxResubscribeDelay: 1 });
    strict.subscribe();
    const { recovered } = await next(strict, "subscribed");
    say("getState", [loads, recovered]);

    const since = await client.history("a", { limit: -1, since: { offset, epoch: "" } });
    say("history without epoch", since.publications.map((it) => it.data));
    say("top is the last message", (await client.history("a", { limit: 1 })).offset === since.publications.at(-1).offset);

    await send({ room: "large" }, ...Array.from({ length: 40 }, (_, n) => ({ n, text: "x".repeat(5000) })));
    const ends = ({ publications }) => [publications.length, publications[0].data.n, publications.at(-1).data.n];
    say("large history", ends(await client.history("large", { limit: -1 })));
    say("large history, reversed", ends(await client.history("large", { limit: 30, reverse: true })));
    const large = await recover("large", { offset: 0, epoch: "" });
    say("large recovery", [large[1], large[3].length]);
  },

  async inbox() {
    const isRead = async () => (await call("users/alice")).inbox.waiting === 0;
    // Opens a page, and closes it once a last message is acknowledged. The heartbeat would take 25 s for that.
    const page = async (bodies, position) => {
      const client = create();
      // Stands for an earlier connection, to another server.
      if (position) client._serverSubs["#alice"] = { ...position, recoverable: true };
      const got = [];
      client.on("publication", ({ data }) => got.push(data));
      client.connect();
      const { wasRecovering, recovered } = await next(client, "subscribed");
      const start = Date.now();
      await send({ user: "alice" }, ...bodies, "end");
      await until(async () => got.at(-1) === "end" && (await isRead()));
      if (Date.now() - start > 15_000) say("only the heartbeat has acknowledged");
      client.disconnect();
      return position ? [wasRecovering, recovered, got] : got;
    };
    await send({ user: "alice" }, "waiting");
    say("first page", await page(["second"]));
    say("second page", await page([]));
    await send({ user: "alice" }, "sent to both servers");
    say("from another server", await page([], { epoch: "vLLsnNkQ", offset: 7 }));
    say("next page", await page([]));
  },

  async quiet() {
    const [client, witness, lost] = [create(), create(), []];
    const watch = ({ channel, wasRecovering, recovered }) => wasRecovering && !recovered && lost.push(channel);
    client.on("subscribed", watch);
    const quiet = ["one", "two", "three"].map((name) => client.newSubscription(name).on("subscribed", watch));
    quiet.forEach((it) => it.subscribe());
    [client, witness].forEach((it) => it.connect());
    await Promise.all(quiet.map((it) => it.ready()));
    // Other rooms get a message, so many that they share the partitions of the quiet channels.
    const busy = (round) => Array.from({ length: 500 }, (_, n) => ({ from: "shop", id: "m", to: { room: `r${round}-${n}` }, body: 1 }));
    const channels = [...quiet.map((it) => it.channel), "#alice"];
    const tops = () => Promise.all(channels.map((name) => witness.history(name, { limit: 0 })));
    let round = 0;
    for (const goal of [1, 2]) await until(async () => (await call("send", busy(round++))) && (await tops()).every((it) => it.offset >= goal));
    const first = await tops();
    const seen = first.map((it) => it.offset);
    await until(async () => (await call("send", busy(round++))) && (await tops()).some((it, n) => it.offset > seen[n]));
    // The positions from the start are too old now.
    const isExpired = (name, n) => witness.history(name, { limit: 1, since: { ...first[n], offset: 1 } }).then(() => false, ({ code }) => code === 112);
    await until(async () => (await call("send", busy(round++))) && (await Promise.all(channels.map(isExpired))).every(Boolean));
    await Promise.all(quiet.map((it) => it.ready()));
    client.disconnect();
    client.connect();
    await client.ready();
    await Promise.all(quiet.map((it) => it.ready()));
    say("not recovered", lost);
  },

  async refresh(good, expired) {
    const tokens = [expired, good];
    const client = create({ token: good, getToken: async () => tokens.shift() });
    client.on("disconnected", ({ code }) => say("disconnected", code));
    client.connect();
    await client.ready();
    // The library calls this when the token's time is over.
    client._refresh();
    say("connecting", (await next(client, "connecting")).code);
    await next(client, "connected");
    say("connected again");
  },

  async backend(port, token) {
    // The first questions get no answer until 14 wait together.
    const [waiting, renewals, asked] = [[], [], new Set()];
    const backend = createServer(async (request, response) => {
      const { room, data } = await json(request);
      const answer = () => response.end(JSON.stringify({ allow: data?.key === room, for_ms: room === "room0" ? 1000 : 0 }));
      if (asked.has(room)) renewals.push(data);
      asked.add(room);
      waiting.push(answer);
      if (asked.size >= 14) waiting.splice(0).forEach((it) => it());
    });
    await once(backend.listen(port, "127.0.0.1"), "listening");
    const client = create({ token });
    const all = Array.from({ length: 30 }, (_, n) => client.newSubscription(`room${n}`, { data: { key: n === 7 ? "wrong" : `room${n}` } }));
    all.forEach((it) => it.on("error", ({ error }) => say("error", error)).subscribe());
    client.connect();
    await until(() => all.every((it) => it.state !== "subscribing"));
    say("subscribed", all.filter((it) => it.state === "subscribed").length);
    say("refused", all.filter((it) => it.state === "unsubscribed").map((it) => it.channel));
    await until(() => renewals.length > 0);
    say("asked again with data", renewals[0]?.key === "room0");
  },
};

await scenes[scene](...rest);
process.exit();
