// Presence scenarios for the Centrifugo JavaScript SDK. Each prints what an application would see.
//
// Arguments: the scenario, the token secret, and the client addresses of three nodes.

import { createHmac } from "node:crypto";
import { existsSync } from "node:fs";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [scenario, secret, ...nodes] = process.argv.slice(2);
const print = (name, value) =>
  console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const until = async (condition) => {
  while (!(await condition())) await new Promise((resolve) => setTimeout(resolve, 10));
};
const sign = (claims) => {
  const parts = [{ alg: "HS256" }, { exp: Math.floor(Date.now() / 1000) + 600, ...claims }];
  const text = parts.map((it) => Buffer.from(JSON.stringify(it)).toString("base64url")).join(".");
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
};

// Readable connection names, keyed by the client ID from the `connect` reply.
const names = new Map();
const show = ({ client, user, connInfo, chanInfo }) =>
  [names.get(client), user, connInfo, chanInfo].filter((it) => it !== undefined).join("/");
const present = async (client, channel) =>
  Object.values((await client.presence(channel)).clients)
    .map(show)
    .sort();

// Adds `takeEvents(count)` to a client or subscription. It waits for `count` join or leave events,
// then returns all that have arrived.
const listen = (emitter) => {
  const events = [];
  for (const kind of ["join", "leave"]) emitter.on(kind, ({ info }) => events.push({ kind, info }));
  emitter.takeEvents = async (count) => {
    await until(() => events.length >= count);
    return events.splice(0).map(({ kind, info }) => `${kind} ${show(info)}`);
  };
  return emitter;
};
const connect = async (name, node, claims, options) => {
  const url = `ws://${nodes[node]}/connection/websocket`;
  const client = listen(
    new Centrifuge(url, { websocket: WebSocket, token: sign(claims), ...options }),
  );
  client.on("connected", (it) => names.set(it.client, name));
  client.connect();
  await client.ready(60000);
  return client;
};
const subscribe = async (client, channel, options) => {
  const subscription = listen(client.newSubscription(channel, options));
  subscription.subscribe();
  await subscription.ready(60000);
  return subscription;
};

const scenarios = {
  async tabs() {
    const token = (sub, claims) => sign({ sub, channel: "lobby", ...claims });
    const first = await connect("first", 0, { sub: "alice", info: "Alice" });
    print("own inbox", await first.takeEvents(1));
    const second = await connect("second", 1, { sub: "alice" });
    print("another tab", await first.takeEvents(1));
    print("inbox", await present(first, "#alice"));

    const lobby = await subscribe(first, "lobby", { joinLeave: true });
    print("own join", await lobby.takeEvents(1));
    const withoutJoinLeave = await subscribe(second, "lobby", {
      token: token("alice", { info: "guest" }),
    });
    print("second tab", await lobby.takeEvents(1));
    const published = new Promise((resolve) => lobby.once("publication", resolve));
    await withoutJoinLeave.publish(1);
    print("publication", show((await published).info));
    await lobby.publish(2);
    print(
      "history",
      (await withoutJoinLeave.history({ limit: 2 })).publications.map((it) => show(it.info)),
    );

    // Both of bob's tokens are refreshed within three seconds, with different `info` claims.
    const soon = Math.floor(Date.now() / 1000) + 5;
    const getToken = async () => sign({ sub: "bob", info: "Robert" });
    const bob = await connect("bob", 2, { sub: "bob", info: "Bob", exp: soon }, { getToken });
    const bobLobby = await subscribe(bob, "lobby", {
      token: token("bob", { info: "new", exp: soon }),
      getToken: async () => token("bob", { info: "regular" }),
    });
    await lobby.takeEvents(1);
    await until(async () => (await present(second, "lobby")).includes("bob/bob/Robert/regular"));

    const no = { value: false };
    const override = { presence: no, join_leave: no, force_push_join_leave: { value: true } };
    const spy = await connect("spy", 2, { sub: "eve", subs: { lobby: { override } } });
    print("presence", await present(bob, "lobby"));
    print("stats", await lobby.presenceStats());
    bobLobby.unsubscribe();
    print("unsubscribed", [await lobby.takeEvents(1), await spy.takeEvents(1)]);
    print("not requested", await withoutJoinLeave.takeEvents(0));
    second.disconnect();
    print("closed", [await lobby.takeEvents(1), await first.takeEvents(1)]);

    const [pushed, quiet] = [
      await subscribe(first, "pushed"),
      await subscribe(first, "quiet", { joinLeave: true }),
    ];
    for (const channel of ["quiet", "pushed"]) await subscribe(bob, channel);
    print("by rules", [await pushed.takeEvents(2), await quiet.takeEvents(0)]);
  },

  // The test kills and restarts the third node, then creates the file `restarted`.
  async owners() {
    const channels = Array.from({ length: 16 }, (_, number) => `pushed${number}`);
    const count = async (events) => {
      const counts = {};
      for (const event of await events) counts[event] = (counts[event] ?? 0) + 1;
      return counts;
    };
    const watcher = await connect("watcher", 0, { sub: "w", channels });
    const stays = await connect("stays", 1, { sub: "s", channels, info: "S" });
    const dies = await connect("dies", 2, { sub: "d", channels, info: "D" });
    dies.on("connecting", () => dies.disconnect());
    await watcher.takeEvents(3 * channels.length);
    print("ready");
    await until(() => existsSync("restarted"));
    const lists = await Promise.all(channels.map((channel) => present(watcher, channel)));
    print("present", await count(lists.flat()));
    print("meanwhile", await count(watcher.takeEvents(channels.length)));
    stays.disconnect();
    print("afterwards", await count(watcher.takeEvents(channels.length)));
  },
};

await scenarios[scenario]();
process.exit(0);
