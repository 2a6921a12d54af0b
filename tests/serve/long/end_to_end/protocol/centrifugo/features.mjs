// Uses the Centrifugo JavaScript SDK to make requests that its token allows or forbids, and prints
// the outcomes.
//
// Arguments: the URL, a connection token, an expired connection token, and a subscription token for
// "private".

import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [url, good, expired, subscription] = process.argv.slice(2);
const print = (name, value) => console.log(name, JSON.stringify(value));
const outcome = (name, call) =>
  call.then(
    (it) => print(name, it),
    ({ code }) => print(name, `error ${code}`),
  );

// The server rejects the expired token, so the client fetches a new one from `getToken`.
const client = new Centrifuge(url, {
  websocket: WebSocket,
  token: expired,
  getToken: async () => good,
  minReconnectDelay: 1,
});
const subscriptions = [];
client.on("subscribed", ({ channel }) => subscriptions.push(channel));
client.on("message", ({ data }) => print("message", data));
client.connect();
await client.ready();
print("server-side", subscriptions.sort());

const open = async (channel, options) => {
  const room = client.newSubscription(channel, options);
  room.on("unsubscribed", ({ code }) => print(`${channel} unsubscribed`, code));
  room.subscribe();
  await room.ready().catch(() => {});
  return room;
};
await open("closed");
await open("private", { token: "nonsense" });
client.removeSubscription(client.getSubscription("private"));
const hidden = await open("private", { token: subscription });
print("private", hidden.state);

const room = await open("open");
const received = new Promise((resolve) => room.on("publication", resolve));
await outcome("publish", room.publish({ n: 1 }));
const { data, info, tags } = await received;
print("received", [data, info.user, typeof tags.id]);
await outcome("publish to another user", client.publish("#other", 1));
for (const n of [2, 3]) await room.publish({ n });
const numbers = ({ publications }) => publications.map((it) => it.data.n);
print("history", numbers(await room.history({ limit: 2 })));
print("latest", numbers(await room.history({ limit: 2, reverse: true })));
const { publications, epoch } = await room.history({ limit: 1 });
const since = { offset: publications[0].offset, epoch };
print("since", numbers(await room.history({ limit: -1, since })));
await outcome("unknown position", room.history({ limit: 1, since: { offset: 7, epoch: "x" } }));
const top = await room.history();
print("top", [top.publications.length, top.offset > since.offset]);
await outcome("another inbox", client.history("#other", { limit: 1 }));
print(
  "presence",
  Object.values((await room.presence()).clients).map(({ user }) => user),
);
await outcome("stats", room.presenceStats());
await outcome("rpc", client.rpc("x", {}));
room.unsubscribe();
print("empty", [await client.presence("open"), await client.presenceStats("open")]);
client.disconnect();
