// Scenes about presence with Centrifugo's JavaScript client. Each prints what a program would see.
//
// Arguments: the scene, the secret of tokens, and the client addresses of three nodes.

import { createHmac } from "node:crypto";
import { existsSync } from "node:fs";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [scene, secret, ...nodes] = process.argv.slice(2);
const say = (name, value) => console.log(value === undefined ? name : `${name} ${JSON.stringify(value)}`);
const until = async (condition) => {
  while (!(await condition())) await new Promise((resolve) => setTimeout(resolve, 10));
};
const sign = (claims) => {
  const parts = [{ alg: "HS256" }, { exp: Math.floor(Date.now() / 1000) + 600, ...claims }];
  const text = parts.map((it) => Buffer.from(JSON.stringify(it)).toString("base64url")).join(".");
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
};

// The names of the connections, by the ids in their answers to `connect`.
const names = new Map();
const show = ({ client, user, connInfo, chanInfo }) =>
  [names.get(client), user, connInfo, chanInfo].filter((it) => it !== undefined).join("/");
const present = async (client, channel) => Object.values((await client.presence(channel)).clients).map(show).sort();

// Adds `heard` to a client or subscription, which returns its joins and leaves once there are so many.
const listen = (emitter) => {
  const events = [];
  for (const kind of ["join", "leave"]) emitter.on(kind, ({ info }) => events.push({ kind, info }));
  emitter.heard = async (count) => {
    await until(() => events.length >= count);
    return events.splice(0).map(({ kind, info }) => `${kind} ${show(info)}`);
  };
  return emitter;
};
const connect = async (name, node, claims, options) => {
  const url = `ws://${nodes[node]}/connection/websocket`;
  const client = listen(new Centrifuge(url, { websocket: WebSocket, token: sign(claims), ...options }));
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

const scenes = {
  async tabs() {
    const token = (sub, claims) => sign({ sub, channel: "lobby", ...claims });
    const first = await connect("first", 0, { sub: "alice", info: "Alice" });
    say("own inbox", await first.heard(1));
    const second = await connect("second", 1, { sub: "alice" });
    say("another tab", await first.heard(1));
    say("inbox", await present(first, "#alice"));

    const lobby = await subscribe(first, "lobby", { joinLeave: true });
    say("own join", await lobby.heard(1));
    const deaf = await subscribe(second, "lobby", { token: token("alice", { info: "guest" }) });
    say("second tab", await lobby.heard(1));
    const published = new Promise((resolve) => lobby.once("publication", resolve));
    await deaf.publish(1);
    say("publication", show((await published).info));
    await lobby.publish(2);
    say("history", (await deaf.history({ limit: 2 })).publications.map((it) => show(it.info)));

    // Both tokens of bob are renewed within three seconds, with other infos.
    const soon = Math.floor(Date.now() / 1000) + 5;
    const getToken = async () => sign({ sub: "bob", info: "Robert" });
    const bob = await connect("bob", 2, { sub: "bob", info: "Bob", exp: soon }, { getToken });
    const bobs = await subscribe(bob, "lobby", {
      token: token("bob", { info: "new", exp: soon }),
      getToken: async () => token("bob", { info: "regular" }),
    });
    await lobby.heard(1);
    await until(async () => (await present(second, "lobby")).includes("bob/bob/Robert/regular"));

    const no = { value: false };
    const override = { presence: no, join_leave: no, force_push_join_leave: { value: true } };
    const spy = await connect("spy", 2, { sub: "eve", subs: { lobby: { override } } });
    say("presence", await present(bob, "lobby"));
    say("stats", await lobby.presenceStats());
    bobs.unsubscribe();
    say("unsubscribed", [await lobby.heard(1), await spy.heard(1)]);
    say("not asked", await deaf.heard(0));
    second.disconnect();
    say("closed", [await lobby.heard(1), await first.heard(1)]);

    const [pushed, quiet] = [await subscribe(first, "pushed"), await subscribe(first, "quiet", { joinLeave: true })];
    for (const channel of ["quiet", "pushed"]) await subscribe(bob, channel);
    say("by rules", [await pushed.heard(2), await quiet.heard(0)]);
  },

  // The test kills the third node, starts it again, and then writes the file `restarted`.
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
    await watcher.heard(3 * channels.length);
    say("ready");
    await until(() => existsSync("restarted"));
    const lists = await Promise.all(channels.map((channel) => present(watcher, channel)));
    say("present", await count(lists.flat()));
    say("meanwhile", await count(watcher.heard(channels.length)));
    stays.disconnect();
    say("afterwards", await count(watcher.heard(channels.length)));
  },
};

await scenes[scene]();
process.exit(0);
