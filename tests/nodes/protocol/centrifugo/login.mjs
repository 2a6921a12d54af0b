// Connects without a token with Centrifugo's JavaScript client, and prints the outcomes.
//
// Arguments: address, and tokens for the channel "$news:1": one without a user, and one of alice.

import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [address, ofNobody, ofAlice] = process.argv.slice(2);
const say = (name, value) => console.log(name, JSON.stringify(value));
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));

function open(options, endpoint = `ws://${address}/connection/websocket`) {
  const client = new Centrifuge(endpoint, { websocket: WebSocket, minReconnectDelay: 1, ...options });
  client.given = [];
  client.on("subscribed", ({ channel }) => client.given.push(channel));
  client.connect();
  return client;
}

/** Subscribes to one channel after the other. Returns "ok" or the code of the refusal for each. */
async function subscribe(client, ...channels) {
  const outcomes = [];
  for (const [channel, token] of channels.map((it) => [it].flat())) {
    const room = client.newSubscription(channel, { token });
    const ends = [next(room, "subscribed").then(() => "ok"), next(room, "unsubscribed").then(({ code }) => code)];
    room.subscribe();
    outcomes.push(await Promise.race(ends));
    client.removeSubscription(room);
  }
  return outcomes;
}

const alice = open({ headers: { Cookie: "user=alice", "x-user": "root" }, data: { n: 1 }, name: "app", version: "2" });
const { action, headers, data, name, version } = (await next(alice, "connected")).data;
say("asked", [action, headers, data, name, version]);
const channels = ["mine", "$news:1", "news:1#bob,alice", "news:1#bob", "nwes:1", ["$news:1", ofNobody], ["$news:1", ofAlice]];
say("alice", await subscribe(alice, ...channels));
say("publish", await alice.publish("nwes:1", 1).catch(({ code }) => code));

// The join in "blind" would come before that in "club".
const joins = ["blind", "club"].map((channel) => alice.newSubscription(channel, { joinLeave: true }));
const joined = Promise.race(joins.map((room) => next(room, "join")));
for (const room of joins) {
  room.subscribe();
  await room.ready();
}
say("join", (await joined).channel);

// The header of the request wins.
const withCookie = (url, init) => fetch(url, { ...init, headers: { ...init.headers, cookie: "user=bob" } });
const stream = [{ transport: "http_stream", endpoint: `http://${address}/connection/http_stream` }];
const bob = open({ fetch: withCookie, headers: { cookie: "user=eve" }, emulationEndpoint: `http://${address}/emulation` }, stream);
await next(bob, "subscribed");
say("stream", bob.given);

say("refused", (await next(open({ headers: { cookie: "wrong" } }), "disconnected")).code);

const brief = open({ headers: { cookie: "brief=carol" } });
await next(brief, "connected");
say("expired", (await next(brief, "connecting")).code);
await next(brief, "connected");

const stranger = open({});
await stranger.ready();
say("anonymous", [stranger.given, ...(await subscribe(stranger, "news:1", "club", ["$news:1", ofAlice], ["$news:1", ofNobody]))]);
process.exit(0);
