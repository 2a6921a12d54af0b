// Connects the Centrifugo JavaScript SDK without a token, and prints the outcomes.
//
// Arguments: the address, and two tokens for channel "$news:1": one without a user, and one for
// alice.

import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [address, anonymousToken, aliceToken] = process.argv.slice(2);
const print = (name, value) => console.log(name, JSON.stringify(value));
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));

function open(options, endpoint = `ws://${address}/connection/websocket`) {
  const client = new Centrifuge(endpoint, {
    websocket: WebSocket,
    minReconnectDelay: 1,
    ...options,
  });
  client.serverChannels = [];
  client.on("subscribed", ({ channel }) => client.serverChannels.push(channel));
  client.connect();
  return client;
}

/** Subscribes to each channel in turn. Returns "ok" or the error code for each. */
async function subscribe(client, ...channels) {
  const outcomes = [];
  for (const [channel, token] of channels.map((it) => [it].flat())) {
    const room = client.newSubscription(channel, { token });
    const ends = [
      next(room, "subscribed").then(() => "ok"),
      next(room, "unsubscribed").then(({ code }) => code),
    ];
    room.subscribe();
    outcomes.push(await Promise.race(ends));
    client.removeSubscription(room);
  }
  return outcomes;
}

const alice = open({
  headers: { Cookie: "user=alice", "x-user": "root" },
  data: { n: 1 },
  name: "app",
  version: "2",
});
const { action, headers, data, name, version } = (await next(alice, "connected")).data;
print("callback", [action, headers, data, name, version]);
const channels = [
  "mine",
  "$news:1",
  "news:1#bob,alice",
  "news:1#bob",
  "nwes:1",
  ["$news:1", anonymousToken],
  ["$news:1", aliceToken],
];
print("alice", await subscribe(alice, ...channels));
print("publish", await alice.publish("nwes:1", 1).catch(({ code }) => code));

// If "blind" announced joins, its event would arrive before the one from "club".
const joins = ["blind", "club"].map((channel) =>
  alice.newSubscription(channel, { joinLeave: true }),
);
const joined = Promise.race(joins.map((room) => next(room, "join")));
for (const room of joins) {
  room.subscribe();
  await room.ready();
}
print("join", (await joined).channel);

// A real HTTP header takes precedence over the SDK's emulated one.
const withCookie = (url, init) =>
  fetch(url, { ...init, headers: { ...init.headers, cookie: "user=bob" } });
const stream = [{ transport: "http_stream", endpoint: `http://${address}/connection/http_stream` }];
const bob = open(
  {
    fetch: withCookie,
    headers: { cookie: "user=eve" },
    emulationEndpoint: `http://${address}/emulation`,
  },
  stream,
);
await next(bob, "subscribed");
print("stream", bob.serverChannels);

print("rejected", (await next(open({ headers: { cookie: "wrong" } }), "disconnected")).code);

const brief = open({ headers: { cookie: "brief=carol" } });
await next(brief, "connected");
print("expired", (await next(brief, "connecting")).code);
await next(brief, "connected");

const anonymous = open({});
await anonymous.ready();
print("anonymous", [
  anonymous.serverChannels,
  ...(await subscribe(
    anonymous,
    "news:1",
    "club",
    ["$news:1", aliceToken],
    ["$news:1", anonymousToken],
  )),
]);
process.exit(0);
