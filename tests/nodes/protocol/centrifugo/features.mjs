// Sends requests that a token allows or forbids with Centrifugo's JavaScript client, and prints the outcomes.
//
// Arguments: URL, connection token, expired connection token, token of a subscription to "private".

import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [url, good, expired, subscription] = process.argv.slice(2);
const say = (name, value) => console.log(name, JSON.stringify(value));
const outcome = (name, call) => call.then((it) => say(name, it), ({ code }) => say(name, `error ${code}`));

// The server refuses the expired token, and the client gets a new one from `getToken`.
const client = new Centrifuge(url, { websocket: WebSocket, token: expired, getToken: async () => good, minReconnectDelay: 1 });
const subscriptions = [];
client.on("subscribed", ({ channel }) => subscriptions.push(channel));
client.on("message", ({ data }) => say("message", data));
client.connect();
await client.ready();
say("server-side", subscriptions.sort());

const open = async (channel, options) => {
  const room = client.newSubscription(channel, options);
  room.on("unsubscribed", ({ code }) => say(`${channel} unsubscribed`, code));
  room.subscribe();
  await room.ready().catch(() => {});
  return room;
};
await open("closed");
await open("private", { token: "nonsense" });
client.removeSubscription(client.getSubscription("private"));
const hidden = await open("private", { token: subscription });
say("private", hidden.state);

const room = await open("open");
const heard = new Promise((resolve) => room.on("publication", resolve));
await outcome("publish", room.publish({ n: 1 }));
const { data, info, tags } = await heard;
say("heard", [data, info.user, typeof tags.id]);
await outcome("publish to a stranger", client.publish("#stranger", 1));
for (const n of [2, 3]) await room.publish({ n });
const numbers = ({ publications }) => publications.map((it) => it.data.n);
say("history", numbers(await room.history({ limit: 2 })));
say("latest", numbers(await room.history({ limit: 2, reverse: true })));
const { publications, epoch } = await room.history({ limit: 1 });
const since = { offset: publications[0].offset, epoch };
say("since", numbers(await room.history({ limit: -1, since })));
await outcome("unknown position", room.history({ limit: 1, since: { offset: 7, epoch: "x" } }));
const top = await room.history();
say("top", [top.publications.length, top.offset > since.offset]);
await outcome("another inbox", client.history("#stranger", { limit: 1 }));
say("presence", Object.values((await room.presence()).clients).map(({ user }) => user));
await outcome("stats", room.presenceStats());
await outcome("rpc", client.rpc("x", {}));
room.unsubscribe();
say("nobody", [await client.presence("open"), await client.presenceStats("open")]);
client.disconnect();
