// The training workload for profile-guided optimization: a chat app, on a durable cluster and then
// on an in-memory one. It fails if a message is lost or a node does not exit cleanly.
//
// The compiler treats code that never runs here as cold, so add an action for each new feature on
// the message path. Model real apps, not our benchmarks, which must remain an independent check.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { connect } from "../../../clients/js/src/index.js";
import { Cluster, pick, until } from "./cluster.mjs";

const USAGE = "usage: node train.mjs [--seconds TRAFFIC_SECONDS] [--profiles DIRECTORY] BINARY";
const USER_COUNT = 90;
const CONVERSATION_SIZES = [...Array(30).fill(2), 3, 3, 3, 4, 4, 5, 5, 6, 8, 8, 12, 20, 50];
/** Number of concurrent actions. Each waits for its outcome, so a slow node gets less traffic. */
const CONCURRENCY = 24;
const PHRASES = [
  "ok",
  "Sounds good, see you at ten.",
  "Can you take a look at https://example.com/orders/1042?tab=items before the call?",
  "I pushed a fix for the checkout page, and it should be live in a few minutes.",
  "Thanks! I will let the rest of the team know.",
  'She said "ship it".\nThe log is in C:\\temp\\build.log',
  "Grüße aus Köln, à bientôt 👍",
  "明日の会議は十時からです。",
];

const between = (min, max) => min + Math.floor(Math.random() * (max - min + 1));
const times = (count, make) => Array.from({ length: count }, (_, index) => make(index));

function sample(items, count) {
  const chosen = new Set();
  while (chosen.size < count) chosen.add(pick(items));
  return [...chosen];
}

/** Most messages are one line, some are a paragraph, and a few are pasted documents. */
function randomBody() {
  const size = Math.random();
  const phrases = size < 0.8 ? 1 : size < 0.99 ? between(2, 10) : between(30, 200);
  const text = times(phrases, () => pick(PHRASES)).join(" ");
  const image = { name: "photo.jpg", size: [1280, 960], ratio: 1.33, alt: null, public: false };
  return pick([text, { text }, { text, sent_at: Date.now() }, { text, attachments: [image] }]);
}

/** Retries while the cluster reports a temporary error, as it may during a restart. */
async function retrying(request) {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await request();
    } catch (error) {
      if (!error.retry || attempt === 100) throw error;
      await sleep(error.retryAfterMs ?? 200);
    }
  }
}

/** The app's users and rooms, and the messages in flight between them. */
class Chat {
  deliveries = 0;
  /** For each message ID, the names of the users who have not received it yet. */
  #undelivered = new Map();

  constructor(cluster) {
    this.cluster = cluster;
    this.backend = cluster.backend;
  }

  async open() {
    this.users = await Promise.all(times(USER_COUNT, (index) => this.logIn(`user-${index}`)));
    this.conversations = [];
    for (const [index, size] of CONVERSATION_SIZES.entries()) {
      const [room, members] = [`chat:${index}`, sample(this.users, size)];
      await this.backend.updateMembers(room, { add: members.map(({ name }) => name) });
      this.conversations.push({ room, members });
    }
    this.liveRooms = [5, 10, 30].map((size) => ({
      room: `live:${size}`,
      members: sample(this.users, size),
    }));
    for (const { room, members } of this.liveRooms) {
      await Promise.all(members.map(({ client }) => retrying(() => client.join(room))));
    }
    for (const { client } of this.users) {
      await retrying(() => client.subscribe(sample(this.users, 5).map(({ name }) => name)));
    }
  }

  async logIn(name, resume) {
    const user = { name };
    const options = this.cluster.clientOptions(name, (socket) => (user.socket = socket));
    // Some clients cannot reach /locate and are redirected instead. A few stay on any node.
    if (Math.random() < 0.3) options.fetch = () => Promise.reject(new Error("blocked"));
    user.client = connect({ ...options, resume, followRedirects: Math.random() < 0.95 });
    user.client.on("message", (message) => {
      if (message.to?.room && message.offset) user.latest = message;
      if (this.#undelivered.get(message.id)?.delete(name)) this.deliveries += 1;
    });
    await user.client.ready;
    return user;
  }

  /** Calls `send` with a new message ID, and returns the ID once all recipients have it. */
  async deliver(recipients, send) {
    const id = randomUUID();
    const waiting = new Set(recipients.map(({ name }) => name));
    this.#undelivered.set(id, waiting);
    await retrying(() => send(id));
    await until(`${id} is delivered by ${send}`, () => waiting.size === 0);
    this.#undelivered.delete(id);
    return id;
  }

  direct(from, to, options) {
    const send = (id) => from.client.send({ user: to.name }, randomBody(), { id, ...options });
    return this.deliver([to], send);
  }

  post(from, { room, members }, options) {
    const others = members.filter((member) => member !== from);
    const send = (id) => from.client.send({ room }, randomBody(), { id, ...options });
    return this.deliver(others, send);
  }

  close() {
    return Promise.all(this.users.map(({ client }) => client.close()));
  }
}

async function directMessage(chat) {
  await chat.direct(...sample(chat.users, 2), { notify: Math.random() < 0.3 });
}

async function conversationMessage(chat) {
  const conversation = pick(chat.conversations);
  const { room, members } = conversation;
  const [author, reader] = sample(members, 2);
  const mentions = Math.random() < 0.1 ? [reader.name] : undefined;
  const id = await chat.post(author, conversation, { mentions });
  for (const { client, latest } of sample(members, Math.min(members.length, 3))) {
    if (latest?.to.room === room) await retrying(() => client.read(room, latest));
  }
  const change = Math.random();
  if (change < 0.1) {
    await retrying(() => reader.client.react({ room }, id, "👍", { author: author.name }));
  } else if (change < 0.15) {
    await retrying(() => author.client.edit({ room }, id, randomBody()));
  } else if (change < 0.16) {
    await retrying(() => author.client.delete({ room }, id));
  }
}

async function openConversation(chat) {
  const { room, members } = pick(chat.conversations);
  const { client } = pick(members);
  await retrying(() => client.rooms({ limit: 25 }));
  await retrying(() => client.history(`room:${room}`, { limit: 50 }));
  await retrying(() => client.members(room));
  await retrying(() => client.presence({ room, members: true }));
}

async function backendMessage(chat) {
  const [user, { room, members }] = [pick(chat.users), pick(chat.conversations)];
  const sendTo = (to) => (id) => chat.backend.send({ id, from: "shop", to, body: randomBody() });
  await chat.deliver([user], sendTo({ user: user.name }));
  await chat.deliver(members, sendTo({ room }));
}

/** A user logs in, leaves, and comes back to the messages that arrived in the meantime. */
async function returningUser(chat) {
  const visitor = await chat.logIn(`visitor-${randomUUID()}`);
  await chat.direct(pick(chat.users), visitor);
  await visitor.client.close();
  const sent = Promise.all(times(between(1, 10), () => chat.direct(pick(chat.users), visitor)));
  await sleep(100);
  const { client } = await chat.logIn(visitor.name, visitor.client.position);
  await sent;
  await client.close();
}

async function typing(chat) {
  const { room, members } = pick(chat.conversations);
  const [{ client }, ...others] = sample(members, members.length);
  await chat.deliver(others, (id) => client.send({ room }, { typing: true }, { id, qos: 0 }));
}

/** Call signaling, cursors and the like. */
async function transientMessage(chat) {
  await chat.direct(...sample(chat.users, 2), { qos: 0 });
}

async function liveRoomMessage(chat) {
  const room = pick(chat.liveRooms);
  await chat.post(pick(room.members), room, { qos: pick([0, 0, 1]) });
}

/** A bot, or a client that flushes its outbox, pipelines many messages on one connection. */
async function burst(chat) {
  const [from, ...recipients] = sample(chat.users, between(2, 9));
  const qos = pick([0, 1]);
  await Promise.all(times(between(20, 150), () => chat.direct(from, pick(recipients), { qos })));
}

async function streamingResponse(chat) {
  const { room, members } = pick(chat.conversations);
  async function* tokens() {
    for (let count = between(10, 40); count > 0; count -= 1) {
      yield `${pick(PHRASES)} `;
      await sleep(15);
    }
  }
  await chat.deliver(members, async (id) => {
    const { ended } = await chat.backend.pipe(tokens(), { id, from: "assistant", to: { room } });
    assert.equal(ended, "done");
  });
}

async function broadcast(chat) {
  const message = { from: "status", to: "everyone", body: randomBody() };
  await chat.deliver(chat.users, (id) => chat.backend.send({ id, ...message }));
}

/** The client reconnects and resumes by itself. */
async function droppedConnection(chat) {
  pick(chat.users).socket.close();
}

const weighted = (entries) => entries.flatMap(([weight, action]) => Array(weight).fill(action));
/** These actions must succeed even while connections drop and nodes restart. */
const RELIABLE = weighted([
  [40, directMessage],
  [40, conversationMessage],
  [5, openConversation],
  [8, backendMessage],
  [2, returningUser],
]);
const EVERYDAY = RELIABLE.concat(
  weighted([
    [30, typing],
    [40, transientMessage],
    [15, liveRoomMessage],
    [3, burst],
    [2, streamingResponse],
    [1, broadcast],
  ]),
);

/** Runs random actions, with pauses of up to `pauseMs`, until the promise `end` settles. */
async function drive(chat, actions, pauseMs, end) {
  let isOver = false;
  async function work() {
    while (!isOver) {
      await pick(actions)(chat);
      await sleep(between(0, pauseMs));
    }
  }
  await Promise.all([end.finally(() => (isOver = true)), ...times(CONCURRENCY, work)]);
}

async function train(options, durationMs) {
  const cluster = new Cluster(options);
  const chat = new Chat(cluster);
  const started = performance.now();
  function report(phase) {
    const seconds = ((performance.now() - started) / 1000).toFixed(1);
    const name = options.isDurable ? "durable" : "in-memory";
    console.log(`${name} cluster, ${seconds} s, ${chat.deliveries} deliveries: ${phase}`);
  }

  await cluster.start();
  await chat.open();
  report("everyday traffic");
  // Even the shortest run covers every action.
  for (const action of new Set(EVERYDAY)) await action(chat);
  await drive(chat, EVERYDAY, 100, sleep(0.5 * durationMs));
  report("peak traffic");
  await drive(chat, EVERYDAY.concat(Array(20).fill(burst)), 0, sleep(0.3 * durationMs));
  report("idle");
  await sleep(0.1 * durationMs);
  report("dropped connections");
  const unstable = RELIABLE.concat(Array(15).fill(droppedConnection));
  await drive(chat, unstable, 100, sleep(0.1 * durationMs));
  if (options.isDurable) {
    report("rolling restart");
    await drive(chat, RELIABLE, 400, cluster.rollingRestart());
  }
  await chat.close();
  await cluster.stop();
  report("done");
}

const { values, positionals } = parseArgs({
  options: { seconds: { type: "string", default: "50" }, profiles: { type: "string" } },
  allowPositionals: true,
});
const durationMs = values.seconds * 1000;
if (positionals.length !== 1 || !(durationMs > 0)) {
  console.error(USAGE);
  process.exit(2);
}
// Clients retry forever, so not every wait has a deadline of its own.
setTimeout(() => assert.fail("the workload did not finish"), durationMs + 600_000).unref();

const binary = resolve(positionals[0]);
const profiles = values.profiles && resolve(values.profiles);
for (const isDurable of [true, false]) await train({ binary, isDurable, profiles }, durationMs / 2);
