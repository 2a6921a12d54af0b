// Conversations and messages that change, in a cluster of three real nodes.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, it } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { conversations, readersOf } from "../src/live/index.js";
import { bodies, listen, numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

/** @type {Cluster} */
let cluster;
const opened = [];
let rooms = 0;

/** Connects a client that records its frames, and builds the texts of messages from its events. */
async function connected(user, options = {}) {
  const client = listen({ url: cluster.running.map(({ url }) => url), user, ...options });
  const [frames, texts] = [[], new Map()];
  client.on("frame", (frame) => frames.push(frame));
  client.on("message", ({ id, body }) => texts.set(id, body));
  client.on("changed", ({ message }) => texts.set(message.id, message.body));
  client.on("appended", ({ target, text }) => texts.set(target, texts.get(target) + text));
  opened.push(client);
  await within(`${user} is connected`, client.ready);
  return Object.assign(client, { frames, texts });
}

/** Returns the live list of a client, once it is loaded. */
async function listOf(client) {
  const list = conversations(client);
  opened.push(list);
  await until("the list is live", () => list.snapshot().status === "live");
  return list;
}

async function change(room, members) {
  const request = { method: "PATCH", body: JSON.stringify(members), headers: { "content-type": "application/json" } };
  const answer = await cluster.running[0].admin(`/v1/rooms/${room}/members`, request);
  assert.equal(answer.error, undefined);
}

/** Creates a room with two new users as members, which are connected. */
async function conversation() {
  const room = `chat-${(rooms += 1)}`;
  const users = [`ann-${rooms}`, `ben-${rooms}`];
  await change(room, { add: users });
  const [ann, ben] = await Promise.all(users.map((user) => connected(user)));
  return { room, to: { room }, stream: `room:${room}`, ann, ben };
}

/** Waits until a function returns this value. */
async function becomes(actual, expected) {
  await until("the value", () => isDeepStrictEqual(actual(), expected)).catch(() => assert.deepEqual(actual(), expected));
}

const shown = (chat) => () => chat.snapshot().messages.map(({ body, state }) => (state ? [body, state] : body));
const counts = (list) => () => list.snapshot().rooms.map(({ room, unread, last }) => [room, unread, last?.body]);
const positionOf = ({ epoch, offset }) => ({ epoch, offset });

/** Returns a WebSocket class whose connections can be broken and kept from coming back. */
function breakable() {
  const line = { isUp: true, sockets: [] };
  line.WebSocket = class extends WebSocket {
    constructor(url, protocols) {
      super(line.isUp ? url : "ws://127.0.0.1:1/", protocols);
      line.sockets.push(this);
    }
  };
  line.cut = () => {
    line.isUp = false;
    for (const socket of line.sockets.splice(0)) socket.terminate();
  };
  return line;
}

describe("conversations in a cluster", { skip: withoutCluster }, () => {
  before(async () => {
    cluster = await Cluster.start(3);
  });
  afterEach(() => Promise.all(opened.splice(0).map((it) => it.close())));
  after(() => cluster?.stop());

  it("every page of history has a top, and shows its messages as they are there", async () => {
    const { to, stream, ann, ben } = await conversation();
    assert.ok((await ben.history(stream)).top.epoch);
    for (const id of ["a", "b"]) await ann.send(to, id, { id });
    const { top: since } = await ben.history(stream, { limit: 0 });
    await ann.edit(to, "a", "A");
    await ann.send(to, "c", { id: "c", open: true });
    await ann.append(to, "c", "d");
    await becomes(() => ben.texts.get("c"), "cd");
    const end = positionOf(ben.frames.findLast((frame) => frame.stream === stream && frame.type !== "history"));

    const later = await ben.history(stream, { since });
    assert.deepEqual(later.messages.map(({ body }) => body), ["cd"]);
    const { messages: entries } = await ben.history(stream, { since, changes: true });
    assert.deepEqual(entries.slice(0, 2).map(({ type, message, body = message.body }) => [type, body]), [["changed", "A"], ["message", "cd"]]);
    const latest = await ben.history(stream, { limit: 2 });
    const older = await ben.history(stream, { before: positionOf(latest.messages[0]) });
    assert.deepEqual([latest, older].map(({ messages }) => messages.map(({ body }) => body)), [["b", "cd"], ["A"]]);
    assert.deepEqual([later.top, latest.top, older.top], [end, end, end]);
  });

  it("the last message in a list is as it is at the top, also if it is deleted", async () => {
    const { to, stream, ann, ben } = await conversation();
    const row = async () => {
      const [{ unread, last, top }] = (await ben.rooms()).rooms;
      // The top of a list may be later: changes of members have offsets, too.
      const { top: end } = await ben.history(stream);
      assert.ok(top.epoch === end.epoch && top.offset >= end.offset);
      return [unread, last.id, last.body, last.state];
    };
    await ann.send(to, "first");
    await ann.send(to, "a", { id: "m", open: true });
    await ann.append(to, "m", "b");
    assert.deepEqual(await row(), [1, "m", "ab", "open"]);
    await ann.delete(to, "m");
    assert.deepEqual(await row(), [1, "m", null, "deleted"]);
  });

  it("a join since a position replays what a member has had live", async () => {
    const { room, to, stream, ann, ben } = await conversation();
    const { top: since } = await ben.history(stream);
    const frames = () => ben.frames.filter(({ type }) => type === "message").map(({ body }) => body);
    for (const number of numbers(3)) await ann.send(to, number);
    await becomes(frames, [0, 1, 2]);
    assert.equal((await ben.join(room, { since })).recovered, true);
    await ann.send(to, 3);
    await becomes(frames, [0, 1, 2, 0, 1, 2, 3]);
  });

  it("a growing message is completed or stopped, and then takes no more text", async () => {
    const { room, to, ann, ben } = await conversation();
    const list = await listOf(ben);
    const chat = list.open(room);
    for (const id of ["done", "stopped"]) await ann.send(to, "a", { id, open: true });
    await becomes(shown(chat), [["a", "open"], ["a", "open"]]);
    await ann.append(to, "done", "b", { done: true });
    await ann.append(to, "stopped", "c");
    await ben.cancel(to, "stopped", { author: ann.user });
    await becomes(shown(chat), ["ab", ["ac", "cancelled"]]);
    await becomes(counts(list), [[room, 2, "ac"]]);
    for (const id of ["done", "stopped"]) await assert.rejects(ann.append(to, id, "x"), { code: "closed", retry: false });
    await assert.rejects(ben.edit(to, "done", "not his"), { code: "not_found" });
  });

  it("the live lists follow counts, reads, older pages and the membership", async () => {
    const { room, to, ann, ben } = await conversation();
    const [hers, his] = [await listOf(ann), await listOf(ben)];
    for (const number of numbers(5)) await ann.send(to, number, { id: `m${number}` });
    await ann.delete(to, "m3");
    await becomes(counts(his), [[room, 4, 4]]);
    await becomes(counts(hers), [[room, 0, 4]]);

    const [sent, chat] = [hers.open(room), his.open(room, { pageSize: 3 })];
    await becomes(shown(chat), [2, [null, "deleted"], 4]);
    chat.markRead(chat.snapshot().messages[0]);
    await becomes(counts(his), [[room, 1, 4]]);
    await becomes(() => sent.snapshot().messages.map((message) => readersOf(sent.snapshot(), message).length), [1, 1, 1, 0, 0]);
    chat.loadOlder();
    await becomes(shown(chat), [0, 1, 2, [null, "deleted"], 4]);
    assert.equal(chat.snapshot().hasOlder, false);

    await change(room, { remove: [ben.user] });
    await becomes(() => [counts(his)(), chat.snapshot().status, sent.snapshot().memberCount], [[], "absent", 1]);
    await change(room, { add: [ben.user] });
    await ann.send(to, 5);
    await becomes(counts(his), [[room, 1, 5]]);
    await becomes(() => shown(chat)().at(-1), 5);
  });

  /** Changes old messages and sends new ones while a member has no connection, and completes the texts afterwards. */
  async function missSome() {
    const { room, to, stream, ann, ben: other } = await conversation();
    const line = breakable();
    const ben = await connected(other.user, { WebSocket: line.WebSocket, backoffMaxMs: 200 });
    const list = await listOf(ben);
    const chat = list.open(room);
    await ann.send(to, "old", { id: "old" });
    await ann.send(to, "a", { id: "text", open: true });
    await becomes(shown(chat), ["old", ["a", "open"]]);

    line.cut();
    await becomes(() => chat.snapshot().status, "stale");
    await ann.edit(to, "old", "new");
    await ann.append(to, "text", "b");
    await ann.send(to, "missed", { id: "missed" });
    await ann.send(to, "x", { id: "later", open: true });
    await ann.append(to, "later", "y");
    line.isUp = true;
    await until("ben is back", () => ben.state === "connected");
    await ann.append(to, "text", "c", { done: true });
    await ann.append(to, "later", "z", { done: true });
    await becomes(shown(chat), [["new", "edited"], "abc", "missed", "xyz"]);
    return { room, stream, ben, list };
  }

  it("after a break the live lists are right, and a member has got each message once", async () => {
    const { room, stream, ben, list } = await missSome();
    await becomes(counts(list), [[room, 4, "xyz"]]);
    await becomes(() => bodies(ben, stream).length, 4);
    assert.deepEqual(ben.heard.events.filter(([name]) => name === "gap"), []);
  });

  it("after a break a member gets the changes of older messages as events", async () => {
    const { ben } = await missSome();
    await becomes(() => ben.texts.get("later"), "xyz");
    assert.deepEqual([...ben.texts.values()], ["new", "abc", "missed", "xyz"]);
  });

  it("a member that joins during a break gets the messages and changes that it has missed", async () => {
    const { room, to, stream, ann, ben: other } = await conversation();
    const line = breakable();
    const ben = await connected(other.user, { WebSocket: line.WebSocket, backoffMaxMs: 200 });
    await ann.send(to, "old", { id: "old" });
    await becomes(() => bodies(ben, stream), ["old"]);
    line.cut();
    await until("ben is away", () => ben.state === "connecting");
    await ann.edit(to, "old", "new");
    await ann.send(to, "missed");
    const joined = ben.join(room);
    line.isUp = true;
    await within("the join", joined);
    await ann.send(to, "live");
    await becomes(() => [...ben.texts.values()], ["new", "missed", "live"]);
    assert.deepEqual(bodies(ben, stream), ["old", "missed", "live"]);
  });

  for (const victim of ["the room's owner", "the reader's node"]) {
    it(`an answer is whole when ${victim} is killed in its middle`, async () => {
      await cluster.settled();
      const [writer, reader, third] = cluster.running;
      // Rooms and users with the same name have the same owner.
      const room = await cluster.userOf(third, `answer-${(rooms += 1)}`);
      const users = [await cluster.userOf(writer, room), await cluster.userOf(reader, room)];
      await change(room, { add: users });
      const [ann, ben] = await Promise.all(users.map((user) => connected(user)));
      const list = await listOf(ben);
      const chat = list.open(room);
      const words = numbers(60).map((number) => `${number} `);
      const whole = words.join("");
      const seen = [];
      chat.subscribe(({ messages }) => seen.push(...messages.map(({ body }) => body)));

      await ann.send({ room }, words[0], { id: "m", open: true });
      for (const [number, word] of [...words.entries()].slice(1)) {
        const receipt = ann.append({ room }, "m", word, { done: number === words.length - 1 });
        if (number === 30) await (victim === "the room's owner" ? third : reader).kill();
        await within(`word ${number}`, receipt);
      }
      await becomes(shown(chat), [whole]);
      await becomes(counts(list), [[room, 1, whole]]);
      await becomes(() => ben.texts.get("m"), whole);
      assert.deepEqual(seen.filter((text) => !whole.startsWith(text)), []);
      await cluster.join();
    });
  }
});
