// A chat modeled on Centrifugo's tutorial: each user subscribes to `personal:ID` with a token, and
// the backend broadcasts each message to the personal channels of the room's members.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

// Exit eventually if the test process has died.
setTimeout(() => process.exit(1), 300_000);
const setup = JSON.parse(readFileSync("setup.json"));

async function member(user, node) {
  const { connection, channel } = setup.tokens[user];
  const client = new Centrifuge(setup.clients[node], {
    websocket: WebSocket,
    getToken: async () => connection,
  });
  const subscription = client.newSubscription(`personal:${user}`, {
    getToken: async () => channel,
  });
  const received = [];
  subscription.on("publication", ({ data }) => received.push(data.body));
  subscription.subscribe();
  client.connect();
  await once(subscription, "subscribed");
  return { client, subscription, received };
}

function post(node, params) {
  const headers = { "Content-Type": "application/json", "X-Centrifugo-Error-Mode": "transport" };
  return fetch(`${setup.backends[node]}/broadcast`, {
    method: "POST",
    headers,
    body: JSON.stringify(params),
  });
}

async function broadcast(node, body) {
  const channels = ["personal:1", "personal:2"];
  const response = await post(node, {
    channels,
    data: { type: "message_added", body },
    idempotency_key: `message_${body}`,
  });
  assert.equal(response.status, 200);
  const { responses } = (await response.json()).result;
  assert.deepEqual(
    responses.map((it) => it.result.offset > 0),
    [true, true],
  );
  return responses;
}

async function receive({ subscription, received }, expected) {
  while (!received.includes(expected.at(-1))) await once(subscription, "publication");
  assert.deepEqual(received, expected);
}

const [one, two] = [await member("1", 0), await member("2", 1)];
const first = await broadcast(0, 1);
assert.deepEqual(await broadcast(1, 1), first);
await receive(two, [1]);

two.client.disconnect();
for (const body of [2, 2, 3]) await broadcast(0, body);
two.client.connect();
const [{ wasRecovering, recovered }] = await once(two.subscription, "subscribed");
assert.deepEqual([wasRecovering, recovered], [true, true]);
await broadcast(1, 4);
for (const it of [one, two]) await receive(it, [1, 2, 3, 4]);

assert.equal((await post(0, { channels: [], data: {} })).status, 400);
console.log("done");
process.exit(0);
