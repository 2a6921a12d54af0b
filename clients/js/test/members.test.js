// Tests conversations and message changes against a real three-node cluster.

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

/** Connects a client that records its frames and reconstructs each message's text from events. */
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

/** Returns a client's live room list once it has loaded. */
async function listOf(client) {
  const list = conversations(client);
  opened.push(list);
  await until("the list is live", () => list.snapshot().status === "live");
  return list;
}

async function updateMembers(room, members) {
  const request = { method: "PATCH", body: JSON.stringify(members), headers: { "content-type": "application/json" } };
  const response = await cluster.running[0].admin(`/v1/rooms/${room}/members`, request);
  assert.equal(response.error, undefined);
}

/** Creates a room with two new members and connects both. */
async function conversation() {
  const room = `chat-${(rooms += 1)}`;
  const users = [`ann-${rooms}`, `ben-${rooms}`];
  await updateMembers(room, { add: users });
  const [ann, ben] = await Promise.all(users.map((user) => connected(user)));
  return { room, to: { room }, stream: `room:${room}`, ann, ben };
}

/** Waits until `actual()` deep-equals `expected`. */
async function becomes(actual, expected) {
  await until("the value", () => isDeepStrictEqual(actual(), expected)).catch(() => assert.deepEqual(actual(), expected));
}

const shown = (chat) => () => chat.snapshot().messages.map(({ body, state }) => (state ? [body, state] : body));
const counts = (list) => () => list.snapshot().rooms.map(({ room, unread, last }) => [room, unread, last?.body]);
const positionOf = ({ epoch, offset }) => ({ epoch, offset });

/**
 * Returns a simulated network link. After `cut`, its sockets are dropped and reconnects fail until
 * `isUp` is set again.
 */
function breakableLink() {
  const link = { isUp: true, sockets: [] };
  link.WebSocket = class extends WebSocket {
    constructor(url, protocols) {
      super(link.isUp ? url : "ws://127.0.0.1:1/", protocols);
      link.sockets.push(this);
    }
  };
  link.cut = () => {
    link.isUp = false;
    for (const socket of link.sockets.splice(0)) socket.terminate();
  };
  return link;
}

describe("conversations in a cluster", { skip: withoutCluster }, () => {
  before(async () => {
    cluster = await Cluster.start(3);
  });
  afterEach(() => Promise.all(opened.splice(0).map((it) => it.close())));
  after(() => cluster?.stop());

  it("every history page has a top and shows its messages as of that position", async () => {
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

  it("a list shows the last message as of its top, even if the message is deleted", async () => {
    const { to, stream, ann, ben } = await conversation();
    const row = async () => {
      const [{ unread, last, top }] = (await ben.rooms()).rooms;
      // The list's top may be later, because membership changes also consume offsets.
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

  it("sends only the newest waiting read position, even while closing", async () => {
    const { room, ann, ben } = await conversation();
    for (const number of numbers(4)) await ann.send({ room }, number);
    const messages = () => ben.frames.filter(({ type }) => type === "message");
    await until("all have arrived", () => messages().length === 4);
    const [first, second, third, last] = messages();
    const receipts = [first, second, last, third].map((message) => ben.read(room, message));
    await Promise.all([...receipts, ben.close()]);
    assert.equal(ben.frames.filter(({ type }) => type === "receipt").length, 2);
    const { members } = await ann.members(room);
    assert.equal(members.find(({ user }) => user === ben.user).read.offset, last.offset);
  });

  it("joining with `since` replays messages that a member already received live", async () => {
    const { room, to, stream, ann, ben } = await conversation();
    const { top: since } = await ben.history(stream);
    const frames = () => ben.frames.filter(({ type }) => type === "message").map(({ body }) => body);
    for (const number of numbers(3)) await ann.send(to, number);
    await becomes(frames, [0, 1, 2]);
    assert.equal((await ben.join(room, { since })).recovered, true);
    await ann.send(to, 3);
    await becomes(frames, [0, 1, 2, 0, 1, 2, 3]);
  });

  it("an open message accepts no more text once it is completed or canceled", async () => {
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

  it("the live lists track unread counts, read positions, older pages and membership", async () => {
    const { room, to, ann, ben } = await conversation();
    const [annList, benList] = [await listOf(ann), await listOf(ben)];
    for (const number of numbers(5)) await ann.send(to, number, { id: `m${number}` });
    await ann.delete(to, "m3");
    await becomes(counts(benList), [[room, 4, 4]]);
    await becomes(counts(annList), [[room, 0, 4]]);

    const [sent, chat] = [annList.open(room), benList.open(room, { pageSize: 3 })];
    await becomes(shown(chat), [2, [null, "deleted"], 4]);
    chat.markRead(chat.snapshot().messages[0]);
    await becomes(counts(benList), [[room, 1, 4]]);
    await becomes(() => sent.snapshot().messages.map((message) => readersOf(sent.snapshot(), message).length), [1, 1, 1, 0, 0]);
    chat.loadOlder();
    await becomes(shown(chat), [0, 1, 2, [null, "deleted"], 4]);
    assert.equal(chat.snapshot().hasOlder, false);

    await updateMembers(room, { remove: [ben.user] });
    await becomes(() => [counts(benList)(), chat.snapshot().status, sent.snapshot().memberCount], [[], "absent", 1]);
    await updateMembers(room, { add: [ben.user] });
    await ann.send(to, 5);
    await becomes(counts(benList), [[room, 1, 5]]);
    await becomes(() => shown(chat)().at(-1), 5);
  });

  /**
   * Edits old messages and sends new ones while a member is disconnected, then completes the open
   * messages after it reconnects.
   */
  async function changeWhileOffline() {
    const { room, to, stream, ann, ben: other } = await conversation();
    const link = breakableLink();
    const ben = await connected(other.user, { WebSocket: link.WebSocket, backoffMaxMs: 200 });
    const list = await listOf(ben);
    const chat = list.open(room);
    await ann.send(to, "old", { id: "old" });
    await ann.send(to, "a", { id: "text", open: true });
    await becomes(shown(chat), ["old", ["a", "open"]]);

    link.cut();
    await becomes(() => chat.snapshot().status, "stale");
    await ann.edit(to, "old", "new");
    await ann.append(to, "text", "b");
    await ann.send(to, "missed", { id: "missed" });
    await ann.send(to, "x", { id: "later", open: true });
    await ann.append(to, "later", "y");
    link.isUp = true;
    await until("ben is back", () => ben.state === "connected");
    await ann.append(to, "text", "c", { done: true });
    await ann.append(to, "later", "z", { done: true });
    await becomes(shown(chat), [["new", "edited"], "abc", "missed", "xyz"]);
    return { room, stream, ben, list };
  }

  it("after a reconnect, the live lists are correct and each message was delivered once", async () => {
    const { room, stream, ben, list } = await changeWhileOffline();
    await becomes(counts(list), [[room, 4, "xyz"]]);
    await becomes(() => bodies(ben, stream).length, 4);
    assert.deepEqual(ben.recorded.events.filter(([name]) => name === "gap"), []);
  });

  it("after a reconnect, a member receives changes to older messages as events", async () => {
    const { ben } = await changeWhileOffline();
    await becomes(() => ben.texts.get("later"), "xyz");
    assert.deepEqual([...ben.texts.values()], ["new", "abc", "missed", "xyz"]);
  });

  it("a member that joins while disconnected receives the messages and changes it missed", async () => {
    const { room, to, stream, ann, ben: other } = await conversation();
    const link = breakableLink();
    const ben = await connected(other.user, { WebSocket: link.WebSocket, backoffMaxMs: 200 });
    await ann.send(to, "old", { id: "old" });
    await becomes(() => bodies(ben, stream), ["old"]);
    link.cut();
    await until("ben is away", () => ben.state === "connecting");
    await ann.edit(to, "old", "new");
    await ann.send(to, "missed");
    const joined = ben.join(room);
    link.isUp = true;
    await within("the join", joined);
    await ann.send(to, "live");
    await becomes(() => [...ben.texts.values()], ["new", "missed", "live"]);
    assert.deepEqual(bodies(ben, stream), ["old", "missed", "live"]);
  });

  for (const victim of ["the room's owner", "the reader's node"]) {
    it(`a streaming response is complete when ${victim} is killed partway through`, async () => {
      await cluster.settled();
      const [writer, reader, third] = cluster.running;
      // Rooms and users with the same name have the same owner.
      const room = await cluster.userOf(third, `answer-${(rooms += 1)}`);
      const users = [await cluster.userOf(writer, room), await cluster.userOf(reader, room)];
      await updateMembers(room, { add: users });
      const [ann, ben] = await Promise.all(users.map((user) => connected(user)));
      const list = await listOf(ben);
      const chat = list.open(room);
      const words = numbers(60).map((number) => `${number} `);
      const fullText = words.join("");
      const seen = [];
      chat.subscribe(({ messages }) => seen.push(...messages.map(({ body }) => body)));

      await ann.send({ room }, words[0], { id: "m", open: true });
      for (const [number, word] of [...words.entries()].slice(1)) {
        const receipt = ann.append({ room }, "m", word, { done: number === words.length - 1 });
        if (number === 30) await (victim === "the room's owner" ? third : reader).kill();
        await within(`word ${number}`, receipt);
      }
      await becomes(shown(chat), [fullText]);
      await becomes(counts(list), [[room, 1, fullText]]);
      await becomes(() => ben.texts.get("m"), fullText);
      assert.deepEqual(seen.filter((text) => !fullText.startsWith(text)), []);
      await cluster.join();
    });
  }
});
