// Tests the live lists against real nodes: chat features, client shutdown, expired messages and
// backup restores.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { isDeepStrictEqual, promisify } from "node:util";

import { textOf } from "../src/ai/chunks.js";
import { conversations, readersOf } from "../src/live/index.js";
import { listen, numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { binary, WebSocket, withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

/** Starts a cluster for the duration of the test and returns its first node. */
async function start(test, count, flags, tokenOf) {
  const cluster = await Cluster.start(count, flags, [], tokenOf);
  test.after(() => cluster.stop());
  return cluster.nodes[0];
}

async function directory(test) {
  const path = await mkdtemp(join(tmpdir(), "ringpost-"));
  test.after(() => rm(path, { recursive: true }));
  return path;
}

/** Connects a client as a web app would, with a room list and an open chat for the room `team`. */
function open(test, options) {
  const client = listen({ catchUp: false, ...options });
  test.after(() => client.close());
  const list = conversations(client);
  return { client, list, chat: list.open("team") };
}

async function call(node, method, path, body) {
  const response = await node.admin(path, { method, body: JSON.stringify(body), headers: { "content-type": "application/json" } });
  assert.equal(response.error, undefined);
  return response;
}

/** Creates the room `team` with messages from ben that ann has not read. */
async function seedRoom(node, bodies) {
  await call(node, "PATCH", "/v1/rooms/team/members", { add: ["ann", "ben"] });
  for (const body of bodies) await call(node, "POST", "/v1/send", { from: "ben", to: { room: "team" }, id: body, body });
}

/** Waits until `actual()` deep-equals `expected`. */
async function becomes(actual, expected) {
  await until("the value", () => isDeepStrictEqual(actual(), expected)).catch(() => assert.deepEqual(actual(), expected));
}

const states = (...stores) => () => stores.map((store) => [store.snapshot().status, store.snapshot().error?.code]);
const both = (status, code) => [[status, code], [status, code]];
const content = (list, chat) => () => [list.snapshot().unread, chat.snapshot().status, chat.snapshot().messages.map(({ body }) => body)];

describe("the live lists", { skip: withoutCluster }, () => {
  it("fail with the login error, even if they are created after it", async (test) => {
    const secret = join(await directory(test), "secret");
    await writeFile(secret, "s".repeat(64));
    const { url } = await start(test, 1, ["--jwt-secret-file", secret], () => "");
    const { client, list, chat } = open(test, { url, token: "not.a.token" });
    const notified = [];
    for (const store of [list, chat]) store.subscribe(({ status }) => status === "failed" && notified.push(store));
    await becomes(states(list, chat), both("failed", "unauthorized"));
    assert.deepEqual(notified, [list, chat]);
    assert.deepEqual(states(conversations(client), list.open("other"))(), both("failed", "unauthorized"));
  });

  it("fail but keep their content when the backend or the application closes the client", async (test) => {
    const node = await start(test, 1);
    await seedRoom(node, ["a"]);
    for (const code of ["closed", "disconnected"]) {
      const { client, list, chat } = open(test, { url: node.url, user: "ann" });
      const other = list.open("other");
      await becomes(() => [content(list, chat)(), other.snapshot().status], [[1, "live", ["a"]], "absent"]);
      await (code === "closed" ? client.close() : call(node, "DELETE", "/v1/users/ann/sessions"));
      await becomes(states(list, other), both("failed", code));
      assert.deepEqual(content(list, chat)(), [1, "failed", ["a"]]);
    }
  });

  it("show nobody as a reader of a message that they have not marked as read", async (test) => {
    const node = await start(test, 1);
    await seedRoom(node, ["one", "two"]);
    const live = async (user) => {
      const opened = open(test, { url: node.url, user });
      await becomes(states(opened.list, opened.chat), both("live", undefined));
      return opened;
    };
    const ben = await live("ben");
    const readers = ({ chat }) => () => chat.snapshot().messages.map((it) => readersOf(chat.snapshot(), it).join());
    await call(node, "PATCH", "/v1/rooms/team/members", { add: ["agent"] });
    await call(node, "PATCH", "/v1/rooms/team/members", { add: ["trainee"], history: false });
    await becomes(() => ben.chat.snapshot().memberCount, 4);
    assert.deepEqual(readers(ben)(), ["", ""]);
    const [agent, trainee] = [await live("agent"), await live("trainee")];
    assert.equal(agent.list.snapshot().unread, 0);

    await agent.client.send({ room: "team" }, "three");
    await becomes(readers(ben), ["", "", ""]);
    await becomes(() => trainee.chat.snapshot().messages.length, 1);
    trainee.chat.markRead();
    await becomes(readers(ben), ["", "", "trainee"]);
    agent.chat.markRead(agent.chat.snapshot().messages[0]);
    await becomes(readers(ben), ["agent", "", "trainee"]);
    await becomes(readers(await live("ben")), ["agent", "", "trainee"]);
    agent.chat.markRead();
    await becomes(readers(ben), ["agent", "agent", "trainee"]);

    await call(node, "PATCH", "/v1/rooms/team/members", { add: ["trainee"], history: true });
    await becomes(readers(await live("ben")), ["agent", "agent", ""]);
    // Pages that were already open learn of it too.
    for (const page of [ben, trainee]) await becomes(readers(page), ["agent", "agent", ""]);
    trainee.chat.markRead();
    await becomes(readers(ben), ["agent,trainee", "agent,trainee", "trainee"]);
    await call(node, "PATCH", "/v1/rooms/team/members", { add: ["trainee"], history: false });
    await becomes(readers(ben), ["agent", "agent", "trainee"]);
    await becomes(readers(trainee), ["trainee"]);
  });

  it("show the same readers after an import, and keep new members out of them", async (test) => {
    const path = await directory(test);
    const node = await start(test, 1, ["--archive", "--data-dir", join(path, "data")]);
    const ts = Date.now() - 60_000;
    const members = { all: {}, first: { read: ts }, reader: { reader: true }, skipped: { read: ts, reader: false } };
    const lines = [
      ...Object.entries(members).map(([user, fields]) => ({ type: "member", user, ...fields })),
      ...[0, 1].map((index) => ({ type: "message", from: "ben", id: `m${index}`, ts: ts + index, body: index })),
    ];
    await writeFile(join(path, "lines"), lines.map((line) => `${JSON.stringify({ room: "team", ...line })}\n`).join(""));
    await promisify(execFile)(binary, ["import", "--node", `http://${node.adminAddress}`, join(path, "lines")]);
    await call(node, "PATCH", "/v1/rooms/team/members", { add: ["new"] });
    const { list, chat } = open(test, { url: node.url, user: "all" });
    await becomes(() => chat.snapshot().messages.map((it) => readersOf(chat.snapshot(), it).join()), ["first,reader", "reader"]);
    assert.equal(list.snapshot().unread, 0);
  });

  for (const closed of [["client"], ["chat", "client"], ["list", "client"]]) {
    it(`send a pending read position on closing the ${closed.join(" and the ")}`, async (test) => {
      const node = await start(test, 1);
      await seedRoom(node, ["one", "two", "three"]);
      const ann = open(test, { url: node.url, user: "ann" });
      await becomes(content(ann.list, ann.chat), [3, "live", ["one", "two", "three"]]);
      for (const message of ann.chat.snapshot().messages) ann.chat.markRead(message);
      await Promise.all(closed.map((name) => ann[name].close()));
      assert.equal((await open(test, { url: node.url, user: "ann" }).client.rooms()).unread, 0);
    });
  }

  it("report why they are still loading", async (test) => {
    const { list, chat } = open(test, { url: "ws://127.0.0.1:1", token: () => undefined });
    await becomes(states(list, chat), both("loading", "no_token"));
  });

  it("start with a small page of readable previews, then fetch only new rooms", async (test) => {
    const node = await start(test, 1);
    const text = "A long answer. ".repeat(200);
    const body = [
      { type: "reasoning-delta", id: "r", text: "hm ".repeat(500) },
      { type: "text-start", id: "t" },
      { type: "text-delta", id: "t", text },
    ];
    for (const number of numbers(60)) {
      await call(node, "PATCH", `/v1/rooms/chat${number}/members`, { add: ["ann"] });
      await call(node, "POST", "/v1/send", { from: "bot", to: { room: `chat${number}` }, id: `m${number}`, body });
    }
    const requested = [];
    class Recording extends WebSocket {
      send(frame) {
        const { type, limit, only } = JSON.parse(frame);
        if (type === "rooms") requested.push(only ?? limit);
        super.send(frame);
      }
    }
    const { list } = open(test, { url: node.url, user: "ann", catchUp: true, WebSocket: Recording });
    const shown = [];
    list.subscribe(({ rooms, unread }) => rooms.length && shown.push([rooms.length, unread]));
    await becomes(() => list.snapshot().status, "live");
    assert.deepEqual([requested[0], shown[0], shown.at(-1)], [25, [25, 60], [60, 60]]);
    const { last } = list.snapshot().rooms[0];
    assert.ok(last.truncated && textOf(last.body).length > 200 && text.startsWith(textOf(last.body)));
    requested.length = 0;
    await call(node, "PATCH", "/v1/rooms/new/members", { add: ["ann"] });
    await becomes(() => list.snapshot().rooms[0].room, "new");
    assert.deepEqual(requested, [["new"]]);
  });

  it("clear the unread count of a chat whose unread messages are all gone", async (test) => {
    const node = await start(test, 1, ["--conversation-age", "1s"]);
    await seedRoom(node, ["a", "b", "c"]);
    await until("only the last is stored", async () => (await node.admin("/v1/rooms/team/messages")).messages.length === 1, 60_000);
    await call(node, "DELETE", "/v1/users/ben");
    const { list, chat } = open(test, { url: node.url, user: "ann" });
    await becomes(content(list, chat), [2, "live", []]);
    chat.markRead();
    await becomes(content(list, chat), [0, "live", []]);
    assert.equal((await node.admin("/v1/users/ann/rooms")).unread, 0);
  });

  it("are populated when a backup is restored while they are open", async (test) => {
    const ringpost = (command, node, ...flags) => promisify(execFile)(binary, [command, "--node", `http://${node.adminAddress}`, ...flags]);
    const [old, file] = [await start(test, 1), join(await directory(test), "backup")];
    await seedRoom(old, ["a", "b"]);
    await ringpost("backup", old, "--to", file);
    const savedAt = Date.now();
    await old.kill();
    const node = await start(test, 2);
    // Nodes treat a membership as new if it started up to one second before the session.
    await until("the membership is old", () => Date.now() > savedAt + 1500);
    const { list, chat } = open(test, { url: node.url, user: "ann" });
    await becomes(content(list, chat), [0, "absent", []]);
    await ringpost("restore", node, "--from", file);
    await becomes(content(list, chat), [2, "live", ["a", "b"]]);
    await becomes(() => chat.snapshot().memberCount, 2);
  });
});

describe("a chat on two nodes", { skip: withoutCluster }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(2)));
  after(() => cluster?.stop());

  /** Creates a room with two members on different nodes and returns their live chats. */
  async function pair(test, room, options) {
    const users = await Promise.all(cluster.nodes.map((node) => cluster.userOf(node, `${room}-${node.id}`)));
    const admin = (method, path, body) => call(cluster.nodes[0], method, `/v1/rooms/${room}/${path}`, body);
    await admin("PATCH", "members", { add: users, data: { role: "guest" } });
    const [ann, ben] = users.map((user) => {
      const { client, list } = open(test, { url: cluster.nodes[0].url, user });
      const chat = list.open(room, options);
      return { user, client, list, chat, now: chat.snapshot, bodies: () => chat.snapshot().messages.map(({ body, state }) => (state ? `${body} ${state}` : body)) };
    });
    await becomes(() => [ann, ben].map(({ now }) => [now().status, now().conversation?.room, now().memberCount]), [["live", room, 2], ["live", room, 2]]);
    return { ann, ben, admin };
  }

  it("counts mentions, ignores silent messages, and applies alert preferences to the total", async (test) => {
    const { ann, ben, admin } = await pair(test, "counts");
    const counts = () => [ben.list.snapshot().unread, ben.now().conversation.unread, ben.now().conversation.mentions, ben.now().conversation.last?.body];
    const plain = ann.chat.send("plain");
    ann.chat.send("named", { mentions: [ben.user] });
    ann.chat.send("quiet", { silent: true, mentions: [ben.user] });
    await becomes(() => [ben.bodies(), counts()], [["plain", "named", "quiet"], [2, 2, 1, "named"]]);
    await ben.client.prefs("counts", { alerts: "mentions", data: { draft: "hm" } });
    await becomes(counts, [1, 2, 1, "named"]);
    await ann.client.edit({ room: "counts" }, plain, "named, too", { mentions: [ben.user] });
    await becomes(counts, [2, 2, 2, "named"]);
    await admin("PATCH", `members/${ben.user}/prefs`, { alerts: "none" });
    await admin("PATCH", "data", { title: "Ours" });
    await admin("PUT", `members/${ann.user}`, { data: { role: "host" } });
    await becomes(() => [counts()[0], ben.now().conversation.data, ben.now().members.map(({ data }) => data.role)], [0, { title: "Ours" }, ["host", "guest"]]);
    // The counts derived from live frames must match the node's.
    const { rooms: [{ top, start, last, ...row }] } = await ben.client.rooms();
    assert.deepEqual({ ...ben.now().conversation, last: undefined }, { ...row, last: undefined });
    ben.chat.markRead();
    await becomes(() => [counts(), readersOf(ann.now(), ann.now().messages[2])], [[0, 0, 0, "named"], [ben.user]]);
    // A member's own message advances their read position without an event, so both clients have to
    // infer it.
    for (const silent of [false, true]) {
      await ben.client.send({ room: "counts" }, `${silent}`, { silent });
      const { members } = await ben.client.members("counts");
      await becomes(() => [ann, ben].map(({ bodies }) => bodies().at(-1)), [`${silent}`, `${silent}`]);
      await becomes(() => [ann.now().members, ben.now().conversation.read], [members, members[1].read]);
    }
  });

  it("marks each user's own reactions, live and in history, and emits reaction events in order", async (test) => {
    const { ann, ben } = await pair(test, "reactions");
    const received = [];
    ann.client.on("reacted", ({ from, on, count }) => received.push([from, on, count]));
    const message = { from: ann.user, id: ann.chat.send("hi") };
    await becomes(ben.bodies, ["hi"]);
    for (const { chat } of [ben, ann]) await chat.react(message, "👍");
    await becomes(() => ben.now().messages[0].reactions?.["👍"].count, 2);
    await ben.chat.react(message, "👍");
    const again = ann.list.open("reactions");
    const expected = (mine) => ({ "👍": { count: 1, users: [ann.user], mine } });
    await becomes(() => [ann.now, again.snapshot, ben.now].map((now) => now().messages[0]?.reactions), [true, true, false].map(expected));
    await becomes(() => received, [[ben.user, true, 1], [ann.user, true, 2], [ben.user, false, 1]]);
    assert.deepEqual([ann.list.snapshot().unread, ben.list.snapshot().unread], [0, 1]);
    await assert.rejects(ben.chat.react({ from: ann.user, id: "none" }, "👍"), { code: "not_found" });
  });

  it("jumps to a message and pages in both directions", async (test) => {
    const { ann, ben } = await pair(test, "jumps", { pageSize: 4, messagesMax: 100 });
    // Only two of the long messages fit in a page.
    const all = numbers(30).map((number) => `${number}`.padEnd(number > 15 && number < 22 ? 30_000 : 0));
    for (const [number, body] of all.entries()) await ann.client.send({ room: "jumps" }, body, { id: `m${number}` });
    const chat = ben.list.open("jumps", { pageSize: 4 });
    const ids = () => chat.snapshot().messages.map(({ id }) => id);
    assert.equal(await chat.jumpTo({ from: ann.user, id: "m10" }), true);
    assert.ok(ids().includes("m10") && ids().length <= 4, String(ids()));
    assert.equal(await chat.jumpTo({ from: ann.user, id: "none" }), false);
    await until("the chat is live again", () => chat.snapshot().status === "live");
    assert.ok(ids().includes("m10") && chat.snapshot().hasNewer && chat.snapshot().hasOlder);
    await ann.client.send({ room: "jumps" }, "new", { id: "m30" });
    chat.subscribe(({ hasOlder, isLoadingOlder, hasNewer, isLoadingNewer }) => {
      if (hasOlder && !isLoadingOlder) chat.loadOlder();
      if (hasNewer && !isLoadingNewer) chat.loadNewer();
    });
    await becomes(ids, numbers(31).map((number) => `m${number}`));
  });

  it("stays live after a jump to an invalid target", async (test) => {
    const { ann, ben } = await pair(test, "malformed");
    const ids = ["", "x".repeat(65), "x".repeat(70_000), "\ud800", 7, null];
    const targets = [...ids.map((id) => ({ from: ann.user, id })), { from: "", id: "m" }, ben.now().conversation.read, "m"];
    for (const [number, target] of targets.entries()) {
      assert.equal(await within(`jump ${number}`, ben.chat.jumpTo(target)), false);
      ann.chat.send(number);
      await becomes(() => [ben.now().status, ben.now().error, ben.bodies().at(-1)], ["live", undefined, number]);
    }
  });

  it("loads older messages with a page size above the nodes' limit", async (test) => {
    const { ann, ben } = await pair(test, "pages");
    // Only two of these messages fit in a page.
    for (const number of numbers(6)) await ann.client.send({ room: "pages" }, `${number}`.padEnd(30_000));
    const chat = ben.list.open("pages", { pageSize: 2000 });
    chat.subscribe(({ hasOlder, isLoadingOlder }) => hasOlder && !isLoadingOlder && chat.loadOlder());
    await becomes(() => [chat.snapshot().status, chat.snapshot().messages.length], ["live", 6]);
  });

  it("shows a rejected message as failed and resends it on retry", async (test) => {
    const { ann, ben, admin } = await pair(test, "refusals");
    await admin("PUT", `members/${ann.user}`, { permissions: "r" });
    await becomes(() => ann.now().conversation.permissions, "r");
    const [long, short] = [ann.chat.send("x".repeat(70_000)), ann.chat.send("short")];
    await becomes(() => ann.now().messages.map(({ error }) => error?.code), ["too_large", "not_allowed"]);
    await admin("PUT", `members/${ann.user}`, { permissions: "rw" });
    await becomes(() => ann.now().conversation.permissions, "rw");
    ann.chat.discard(long);
    ann.chat.retry(short);
    await becomes(() => [ann.bodies(), ben.bodies()], [["short"], ["short"]]);
  });

  it("tracks typing and presence as members are added and overlapping chats are closed", async (test) => {
    const { ann, ben, admin } = await pair(test, "activity");
    await becomes(() => ann.now().online, [ann.user, ben.user]);
    ben.chat.setTyping(true);
    await becomes(() => ann.now().typing, [ben.user]);
    ben.chat.send("done");
    await becomes(ann.bodies, ["done"]);
    assert.deepEqual([ann.now().typing, ben.now().typing], [[], []]);
    await open(test, { url: cluster.nodes[0].url, user: "cy" }).client.ready;
    await admin("PATCH", "members", { add: ["cy"] });
    await call(cluster.nodes[0], "PATCH", "/v1/rooms/second/members", { add: [ann.user, ben.user] });
    const second = ann.list.open("second");
    await becomes(() => [ann.now().online, second.snapshot().online], [[ann.user, ben.user, "cy"], [ann.user, ben.user]]);
    second.close();
    await ben.client.close();
    await becomes(() => ann.now().online, [ann.user, "cy"]);
  });
});
