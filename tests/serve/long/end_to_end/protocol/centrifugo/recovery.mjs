// Recovery and token refresh scenarios for the Centrifugo JavaScript SDK. Each prints what an
// application would see.
//
// Arguments: the scenario, the client address, the admin address, and any scenario arguments.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [scenario, listen, admin, ...rest] = process.argv.slice(2);
const print = (name, value) =>
  console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const until = async (condition) => {
  while (!(await condition())) await new Promise((resolve) => setTimeout(resolve, 10));
};
const create = (options) =>
  new Centrifuge(`ws://${listen}/connection/websocket?user=alice`, {
    websocket: WebSocket,
    minReconnectDelay: 1,
    ...options,
  });
const call = async (path, body) => {
  const post = body && {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
  };
  return (await fetch(`http://${admin}/v1/${path}`, post)).json();
};
const send = (to, ...bodies) =>
  call(
    "send",
    bodies.map((body) => ({ from: "shop", id: randomUUID(), to, body })),
  );

const scenarios = {
  async rooms() {
    const client = create();
    client.connect();
    // Subscribes from a position, and returns everything received up to a live message sent
    // afterward.
    const recover = async (room, since) => {
      const subscription = client.newSubscription(room, { since });
      const received = [];
      subscription.on("publication", ({ data, offset }) => received.push({ data, offset }));
      subscription.subscribe();
      const { wasRecovering, recovered, hasRecoveredPublications } = await next(
        subscription,
        "subscribed",
      );
      await send({ room }, "live");
      const top = await client.history(room, { limit: 0 });
      await until(() => received.at(-1)?.offset === top.offset);
      client.removeSubscription(subscription);
      return [wasRecovering, recovered, hasRecoveredPublications, received.map((it) => it.data)];
    };
    await send({ room: "a" }, 1, 2, 3);
    const { offset } = (await client.history("a", { limit: 2 })).publications[1];
    print("no epoch, offset 0", await recover("a", { offset: 0, epoch: "" }));
    print("no epoch", await recover("a", { offset, epoch: "" }));
    print("foreign epoch", await recover("a", { offset: 1, epoch: "vLLsnNkQ" }));

    await send({ room: "short" }, 1);
    const old = await client.history("short", { limit: 0 });
    await send({ room: "short" }, 2, 3, 4, 5);
    print("gap", await recover("short", old));
    let loads = 0;
    const getState = async () => (loads++ ? client.history("short", { limit: 0 }) : old);
    const strict = client.newSubscription("short", {
      getState,
      minResubscribeDelay: 1,
      maxResubscribeDelay: 1,
    });
    strict.subscribe();
    const { recovered } = await next(strict, "subscribed");
    print("getState", [loads, recovered]);

    const since = await client.history("a", { limit: -1, since: { offset, epoch: "" } });
    print(
      "history without epoch",
      since.publications.map((it) => it.data),
    );
    print(
      "top is the last message",
      (await client.history("a", { limit: 1 })).offset === since.publications.at(-1).offset,
    );

    await send(
      { room: "large" },
      ...Array.from({ length: 40 }, (_, n) => ({ n, text: "x".repeat(5000) })),
    );
    const ends = ({ publications }) => [
      publications.length,
      publications[0].data.n,
      publications.at(-1).data.n,
    ];
    print("large history", ends(await client.history("large", { limit: -1 })));
    print(
      "large history, reversed",
      ends(await client.history("large", { limit: 30, reverse: true })),
    );
    const large = await recover("large", { offset: 0, epoch: "" });
    print("large recovery", [large[1], large[3].length]);
  },

  async inbox() {
    const isRead = async () => (await call("users/alice")).inbox.waiting === 0;
    // Simulates a browser tab, which closes once its last message is acked. An ack that waited for
    // the heartbeat would take 25 s.
    const tab = async (bodies, position) => {
      const client = create();
      // Simulates a position left over from a connection to a different server.
      if (position) client._serverSubs["#alice"] = { ...position, recoverable: true };
      const received = [];
      client.on("publication", ({ data }) => received.push(data));
      client.connect();
      const { wasRecovering, recovered } = await next(client, "subscribed");
      const start = Date.now();
      await send({ user: "alice" }, ...bodies, "end");
      await until(async () => received.at(-1) === "end" && (await isRead()));
      if (Date.now() - start > 15_000) print("the ack waited for the heartbeat");
      client.disconnect();
      return position ? [wasRecovering, recovered, received] : received;
    };
    await send({ user: "alice" }, "waiting");
    print("first tab", await tab(["second"]));
    print("second tab", await tab([]));
    await send({ user: "alice" }, "still waiting");
    print("from another server", await tab([], { epoch: "vLLsnNkQ", offset: 7 }));
    print("next tab", await tab([]));
  },

  async quiet() {
    const [client, witness, lost] = [create(), create(), []];
    const watch = ({ channel, wasRecovering, recovered }) =>
      wasRecovering && !recovered && lost.push(channel);
    client.on("subscribed", watch);
    const quiet = ["one", "two", "three"].map((name) =>
      client.newSubscription(name).on("subscribed", watch),
    );
    quiet.forEach((it) => it.subscribe());
    [client, witness].forEach((it) => it.connect());
    await Promise.all(quiet.map((it) => it.ready()));
    // Send to enough other rooms that some share a partition with each quiet channel.
    const busy = (round) =>
      Array.from({ length: 500 }, (_, n) => ({
        from: "shop",
        id: "m",
        to: { room: `r${round}-${n}` },
        body: 1,
      }));
    const channels = [...quiet.map((it) => it.channel), "#alice"];
    const tops = () => Promise.all(channels.map((name) => witness.history(name, { limit: 0 })));
    let round = 0;
    for (const goal of [1, 2])
      await until(
        async () =>
          (await call("send", busy(round++))) && (await tops()).every((it) => it.offset >= goal),
      );
    const first = await tops();
    const seen = first.map((it) => it.offset);
    await until(
      async () =>
        (await call("send", busy(round++))) && (await tops()).some((it, n) => it.offset > seen[n]),
    );
    // Continue until the initial positions have expired.
    const isExpired = (name, n) =>
      witness.history(name, { limit: 1, since: { ...first[n], offset: 1 } }).then(
        () => false,
        ({ code }) => code === 112,
      );
    await until(
      async () =>
        (await call("send", busy(round++))) &&
        (await Promise.all(channels.map(isExpired))).every(Boolean),
    );
    await Promise.all(quiet.map((it) => it.ready()));
    client.disconnect();
    client.connect();
    await client.ready();
    await Promise.all(quiet.map((it) => it.ready()));
    print("not recovered", lost);
  },

  async refresh(good, expired) {
    const tokens = [expired, good];
    const client = create({ token: good, getToken: async () => tokens.shift() });
    client.on("disconnected", ({ code }) => print("disconnected", code));
    client.connect();
    await client.ready();
    // The SDK calls this when the token expires.
    client._refresh();
    print("connecting", (await next(client, "connecting")).code);
    await next(client, "connected");
    print("connected again");
  },

  async backend(port, token) {
    // Hold back the first responses until 14 callbacks are pending at the same time.
    const [waiting, renewals, seenRooms] = [[], [], new Set()];
    const backend = createServer(async (request, response) => {
      const { room, data } = await json(request);
      const respond = () =>
        response.end(
          JSON.stringify({ allow: data?.key === room, for_ms: room === "room0" ? 1000 : 0 }),
        );
      if (seenRooms.has(room)) renewals.push(data);
      seenRooms.add(room);
      waiting.push(respond);
      if (seenRooms.size >= 14) waiting.splice(0).forEach((it) => it());
    });
    await once(backend.listen(port, "127.0.0.1"), "listening");
    const client = create({ token });
    const all = Array.from({ length: 30 }, (_, n) =>
      client.newSubscription(`room${n}`, { data: { key: n === 7 ? "wrong" : `room${n}` } }),
    );
    all.forEach((it) => it.on("error", ({ error }) => print("error", error)).subscribe());
    client.connect();
    await until(() => all.every((it) => it.state !== "subscribing"));
    print("subscribed", all.filter((it) => it.state === "subscribed").length);
    print(
      "rejected",
      all.filter((it) => it.state === "unsubscribed").map((it) => it.channel),
    );
    await until(() => renewals.length > 0);
    print("renewed with data", renewals[0]?.key === "room0");
  },
};

await scenarios[scenario](...rest);
process.exit();
