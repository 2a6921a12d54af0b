// The client and its live lists against a model of the cluster, in random histories. `RINGPOST_SIM_RUNS` sets their
// number, and `RINGPOST_SIM_SEED` repeats one.

import assert from "node:assert/strict";
import { it } from "node:test";

import { refusal } from "../src/errors.js";
import { changed } from "../src/live/entries.js";
import { createModel } from "../src/live/model.js";
import { VERIFY_MS } from "../src/live/view.js";
import { createMachine } from "../src/machine.js";
import { settingsOf } from "../src/options.js";
import { take } from "../src/wire.js";
import { answer, randomOf, Room, shown } from "./support/model_node.js";

const { RINGPOST_SIM_RUNS = 200, RINGPOST_SIM_SEED } = process.env;
const SEEDS = RINGPOST_SIM_SEED ? [Number(RINGPOST_SIM_SEED)] : Array.from({ length: RINGPOST_SIM_RUNS }, (_, index) => index + 1);
const USERS = ["alice", "bob", "carol"];

/** The cluster, the network and the clock. `session` is the code under test. */
class World {
  now = 0;
  /** Requests that the cluster has not answered, and replies on their way. */
  requests = [];
  replies = [];
  isConnected = false;
  isCalm = false;
  /** Returns whether the user's read position in a room may move. */
  mayRead = () => true;

  constructor(seed) {
    this.random = randomOf(seed);
    let ticks = 0;
    this.rooms = ["a", "b", "c", "d"].map((name) => new Room(name, "alice", () => (ticks += 1)));
    this.pageMax = this.pick([2, 3, 1000, 1000]);
    for (const room of this.rooms) USERS.forEach((user) => room.add(user));
    for (let step = 0; step < 30; step += 1) this.write();
  }

  chance = (share) => this.random() < share;
  pick = (items) => items[Math.floor(this.random() * items.length)];
  takeAny = (items) => items.splice(Math.floor(this.random() * items.length), 1)[0];

  /** Somebody sends, changes, reacts to or reads a message. */
  write() {
    const room = this.pick(this.rooms);
    const message = this.pick(room.stored.slice(this.chance(0.7) ? -2 : 0));
    const users = USERS.filter((user) => user !== "alice" || this.mayRead(room));
    const mentions = this.pick([undefined, ["alice"], ["bob"]]);
    if (!message || this.chance(0.3)) room.send(this.pick([...users, "bob", "bot"]), { open: this.chance(0.5), silent: this.chance(0.15), mentions });
    else if (this.chance(0.2)) room.react(message, this.pick(USERS), this.pick(["👍", "constructor", "__proto__"]));
    else if (this.chance(0.2)) room.read(this.pick(users), message.now);
    else room.change(message, this.chance(0.7) ? "append" : this.pick(["finish", "cancelled", "edited", "deleted"]), this.pick([mentions, []]));
  }

  connect() {
    for (const room of this.rooms) room.connect();
    Object.assign(this, { requests: [], replies: [], isConnected: true });
    this.session.online();
  }

  disconnect() {
    if (this.isConnected) this.session.offline();
    this.isConnected = false;
  }

  /** Moves one frame, request or reply on, or lets time pass. */
  transport() {
    if (!this.isConnected) return void (this.chance(0.1) && this.connect());
    const room = this.pick(this.rooms);
    const isDown = () => !this.isCalm && this.chance(0.03);
    const what = this.random();
    if (what < 0.5 && room.live.length) this.session.hear(room.live.shift());
    else if (what < 0.7 && this.requests.length) this.replies.push(...[answer(this.rooms, this.takeAny(this.requests), { ...this, isDown }) ?? []].flat());
    else if (what < 0.9 && this.replies.length) this.session.reply(this.takeAny(this.replies));
    else this.now += 40;
    this.session.tick();
  }

  /** Runs without faults until nothing is on its way, and nothing is due within `waitMs`. */
  settle(waitMs) {
    this.isCalm = true;
    for (let steps = 0; ; steps += 1) {
      assert.ok(steps < 100_000, "the requests do not end");
      this.transport();
      if (!this.isConnected || this.requests.length || this.replies.length || this.rooms.some(({ live }) => live.length)) continue;
      if (this.session.deadline() > this.now + waitMs) break;
      this.now = Math.max(this.now, this.session.deadline());
    }
    this.isCalm = false;
  }
}

function forEachSeed(run) {
  for (const seed of SEEDS) {
    try {
      run(new World(seed));
    } catch (error) {
      throw new Error(`RINGPOST_SIM_SEED=${seed}`, { cause: error });
    }
  }
}

/** Connects the live lists to the world. */
function listsIn(world) {
  const waiting = new Map();
  let ids = 0;
  const model = createModel({
    now: () => world.now,
    date: () => world.now,
    random: world.random,
    user: () => "alice",
    request(request, done) {
      waiting.set((ids += 1), { request: { ...request, id: ids }, done });
      world.requests.push(waiting.get(ids).request);
    },
  });
  world.session = {
    ...model,
    reply: (reply) => take(waiting, reply.id).done(reply.error && refusal(reply.error), reply.online ?? reply),
    online() {
      // The client does not retry for the outbox: a send without a receipt has an unknown outcome.
      for (const [id, { request }] of waiting) {
        if (request.type === "send") take(waiting, id).done(refusal({ retry: true }));
      }
      model.online();
    },
  };
  return model;
}

/** Checks the counts and the read positions, which must be right without the late comparison with the node. */
function assertCounts(world, model, chats) {
  const counts = ({ unread, mentions, data, prefs }) => ({ unread, mentions, data, prefs });
  for (const room of world.rooms.filter(({ members, isAmbiguous }) => members.has("alice") && !isAmbiguous)) {
    assert.deepEqual(counts(model.snapshot().rooms.find((shown) => shown.room === room.name)), counts(room.summary()));
    if (chats.has(room) && !room.hidesMove) assert.deepEqual(chats.get(room).snapshot().members, room.memberList());
  }
  for (const room of world.rooms) room.isAmbiguous = room.hidesMove = false;
}

function assertAgree(world, model, chats) {
  const summaries = world.rooms.filter(({ members }) => members.has("alice")).map((room) => room.summary());
  const expected = summaries.map((room) => (room.last ? { ...room, last: shown(room.last, "alice") } : room));
  const { status, rooms, unread } = model.snapshot();
  const byName = (all) => all.toSorted((one, other) => one.room.localeCompare(other.room));
  assert.equal(status, "live");
  assert.deepEqual(byName(rooms), expected);
  const total = (alerts, count) => expected.reduce((sum, room) => sum + (room.prefs.alerts === alerts ? room[count] : 0), 0);
  assert.equal(unread, total("all", "unread") + total("mentions", "mentions"));
  const times = rooms.map(({ last, added_ts }) => last?.ts ?? added_ts);
  assert.deepEqual(times, times.toSorted((one, other) => other - one));
  for (const [room, chat] of chats) {
    const { status, hasOlder, hasNewer, members, online, isLoadingOlder, isLoadingNewer } = chat.snapshot();
    const messages = chat.snapshot().messages.filter(({ state }) => state !== "failed");
    const [isMember, all] = [room.members.has("alice"), room.visible().map((message) => shown(message, "alice"))];
    const end = hasNewer ? all.findIndex(({ id }) => id === messages.at(-1).id) + 1 : all.length;
    assert.equal(status, isMember ? "live" : "absent");
    assert.deepEqual(messages, all.slice(end - messages.length, end));
    assert.ok(messages.length >= Math.min(all.length, 2));
    assert.deepEqual([hasOlder, hasNewer, isLoadingOlder, isLoadingNewer], [messages.length < end, end < all.length, false, false]);
    assert.deepEqual(online, isMember ? USERS.filter((user) => room.online.has(user) && room.members.has(user)) : []);
    assert.deepEqual(members, isMember ? room.memberList() : []);
  }
}

it("the live lists never show a wrong text, and agree with the cluster when it is quiet", () => {
  forEachSeed((world) => {
    const model = listsIn(world);
    const chats = new Map();
    const hasFaults = world.chance(0.7);
    /** The ids of the messages that the user has written, by room, and the number of jumps without an outcome. */
    const written = new Map(world.rooms.map((room) => [room, []]));
    let jumps = 0;
    function jump(chat, to) {
      jumps += 1;
      chat.jumpTo(to, (isShown) => {
        jumps -= 1;
        assert.ok(!isShown || (to ? chat.timeline.get(to) : !chat.timeline.hasNewer));
      });
    }
    for (let step = 1; step <= 1500; step += 1) {
      const room = world.pick(world.rooms);
      const chat = chats.get(room);
      if (world.chance(0.2)) world.write();
      if (world.chance(0.02)) room.fold();
      if (!chat && world.chance(0.05)) chats.set(room, model.open(room.name, { pageSize: 3, messagesMax: 8 }));
      else if (chat && world.chance(0.03)) world.pick([() => chat.timeline.loadOlder(), () => chat.timeline.loadNewer(), () => chat.markRead()])();
      else if (chat && world.chance(0.01)) jump(chat, world.pick([world.pick(room.stored)?.now, { from: "nobody", id: "x" }, undefined]));
      else if (chat && world.chance(0.01)) written.get(room).push(chat.send(`${step}`, { id: `w${step}` }));
      else if (chat && world.chance(0.005)) chats.delete(room) && chat.close();
      if (world.chance(0.02)) {
        const [user, alerts] = [world.pick(USERS), world.pick(["all", "mentions", "none"])];
        world.pick([() => room.changeData(), () => room.changePrefs(alerts), () => room.toggle(user), () => room.changeMemberData(user)])();
      }
      if (hasFaults && world.chance(0.02)) {
        const user = world.pick(USERS);
        const add = () => room.add(user, world.chance(0.5));
        const members = [() => room.remove(user), () => room.changeRights("alice"), add, add];
        world.pick([() => world.disconnect(), () => room.failOver(), () => room.lose(), ...members])();
      }
      world.transport();
      for (const room of world.rooms) {
        const messages = chats.get(room)?.snapshot().messages ?? [];
        assert.equal(new Set(messages.map(({ id }) => id)).size, messages.length, "a message is shown twice");
        const last = model.snapshot().rooms.find((shown) => shown.room === room.name)?.last;
        for (const message of [...messages, last]) assert.ok(!message?.offset || room.bodies.get(message.id).has(message.body), `a wrong text: ${message?.body}`);
      }
      if (step % 100) continue;
      world.settle(5_000);
      assertCounts(world, model, chats);
      assert.equal(jumps, 0);
      world.settle(VERIFY_MS);
      assertAgree(world, model, chats);
      // What the user has written is in its room, once and in order, unless it has failed.
      for (const [room, ids] of written) {
        const failed = model.outbox.to(room.name).filter(({ state }) => state === "failed").map(({ id }) => id);
        const stored = room.stored.map(({ now }) => now.id).filter((id) => ids.includes(id) && !failed.includes(id));
        assert.deepEqual(stored, ids.filter((id) => !failed.includes(id)));
        assert.ok(hasFaults || !failed.length);
      }
    }
  });
});

it("an append adds parts, extends the text of the last one, and leaves the message before it as it was", () => {
  const before = { body: [{ type: "text", text: "a" }] };
  const grown = changed(changed(before, { text: "b" }), { parts: [{ type: "tool" }, { text: "c", type: "text" }], text: "d" });
  assert.deepEqual(grown.body, [{ type: "text", text: "ab" }, { type: "tool" }, { text: "cd", type: "text" }]);
  assert.deepEqual(changed({ body: [] }, { text: "" }).body, []);
  assert.deepEqual(before.body, [{ type: "text", text: "a" }]);
  assert.equal(changed({ body: "a", truncated: true }, { text: "z" }).body, "a");
});

it("a message and a read in a quiet cluster cost the live lists no request", () => {
  const world = new World(1);
  const model = listsIn(world);
  const [room] = world.rooms;
  for (const message of room.stored) room.change(message, "finish");
  const chats = new Map([[room, model.open(room.name)]]);
  world.settle(5_000);
  // Before the first message that it sees, a chat cannot know what its members have not read.
  room.send("bot");
  for (const user of USERS) room.read(user, room.stored.at(-1).now);
  world.settle(5_000);
  const before = chats.get(room).snapshot();
  room.send("bob", { open: true });
  room.change(room.stored.at(-1), "append");
  room.read("alice", room.stored.at(-1).now);
  room.change(room.stored.at(-1), "finish");
  room.send("bob");
  room.send("alice");
  for (const frame of room.live.splice(0)) model.hear(frame);
  assertAgree(world, model, chats);
  assert.ok(model.deadline() >= world.now + VERIFY_MS / 2 && model.deadline() <= world.now + VERIFY_MS);
  // A page draws only what is a new object.
  const after = chats.get(room).snapshot();
  assert.equal(after, chats.get(room).snapshot());
  assert.equal(after.messages.length, before.messages.length + 3);
  assert.ok(before.messages.every((message, index) => message === after.messages[index]));
});

it("the members of a room do not compare their lists at the same time, however many messages come", () => {
  const seconds = new Map();
  for (let seed = 1; seed <= 200; seed += 1) {
    const world = new World(seed);
    const model = listsIn(world);
    const [room] = world.rooms;
    model.open(room.name);
    world.settle(5_000);
    for (let count = 0; count < 50; count += 1) room.send("bot");
    for (const frame of room.live.splice(0)) model.hear(frame);
    for (let second = 0; second <= VERIFY_MS / 1000; second += 1, world.now += 1000) {
      model.tick();
      for (const { type } of world.requests.splice(0)) seconds.set(`${type} ${second}`, (seconds.get(`${type} ${second}`) ?? 0) + 1);
    }
  }
  assert.equal([...seconds.values()].reduce((sum, count) => sum + count), 200);
  assert.ok(Math.max(...seconds.values()) <= 20, String([...seconds]));
});

/** Connects a client's machine to the world, and returns it. `told` gets the events of the program. */
function clientIn(world, told) {
  let link;
  const items = [];
  const ignore = () => {};
  const machine = createMachine(settingsOf({ url: "ws://n1", user: "alice", WebSocket: Object, backoffMaxMs: 20, backoffFirstMs: 20 }), {
    ...{ open: ignore, close: ignore, end: ignore, now: () => world.now, date: () => world.now, random: world.random },
    locate: (trial) => (link = trial),
    write: (_, text) => text.includes('"id"') && world.requests.push(JSON.parse(text)),
    message: (item) => items.push(item),
    tell: told,
  });
  const { connections } = machine;
  const hear = (frame) => connections.text(link, JSON.stringify(frame));
  world.session = {
    hear,
    reply: hear,
    deadline: machine.deadline,
    offline: () => connections.closed(link, 1006, ""),
    online() {
      world.now += 20;
      machine.tick();
      hear({ type: "welcome", user: "alice", heartbeat_ms: 1e9 });
    },
    tick() {
      machine.tick();
      for (const item of items.splice(0)) {
        told(item.name, item.message);
        machine.taken(item);
      }
    },
  };
  return machine;
}

/**
 * Runs a client through breaks and changes of owner, and compares its events with the rooms.
 * @param {World} world @param {{isRushed?: boolean, joins?: boolean}} how
 * - `isRushed`: writes and faults begin before the first list has come
 * - `joins`: the program joins and leaves a room
 */
function followAsMember(world, { isRushed, joins }) {
  const got = new Map(world.rooms.map(({ stream }) => [stream, new Map()]));
  const machine = clientIn(world, (name, detail) => {
    assert.notEqual(name, "gap");
    const messages = got.get(detail.stream);
    const id = detail.message?.id ?? detail.target ?? detail.id;
    if (name === "message") assert.ok(!messages.has(id) && messages.set(id, shown(detail, "alice")), `${id} came twice`);
    else if (messages?.has(id)) messages.set(id, changed(messages.get(id), detail, "alice"));
    const room = world.rooms.find(({ stream }) => stream === detail.stream);
    if (messages?.has(id)) assert.ok(room.bodies.get(id).has(messages.get(id).body), `a wrong text of ${id}`);
  });
  // A client whose first connection ends before a list has shown a room can only begin at the read position there. So the
  // user reads elsewhere only in rooms that have brought something, or if the first connection lasts that long.
  const listed = new Set();
  const { reply } = world.session;
  world.session.reply = (said) => {
    if (said.type === "rooms") for (const { room } of said.rooms) listed.add(room);
    reply(said);
  };
  const awaitsList = isRushed && world.chance(0.5);
  world.mayRead = (room) => !isRushed || awaitsList || got.get(room.stream).size > 0;
  const disconnect = () => (!awaitsList || listed.size === world.rooms.length) && world.disconnect();
  // Nor can it catch up on a room that it has never seen, and that moves between the pages of its list.
  if (isRushed) Object.assign(world, { listMax: 1000 }).connect();
  else world.settle(5_000);
  const earlier = world.rooms.map(({ stored }) => stored.length);
  const unread = world.rooms.map((room) => room.stored.filter(({ now }) => now.offset > room.summary().read.offset).length);
  for (let step = 1; step <= 1500; step += 1) {
    const room = world.pick(world.rooms);
    if (world.chance(isRushed && step < 30 ? 0.8 : 0.2)) world.write();
    if (world.chance(0.02)) room.fold();
    if (world.chance(0.03)) world.pick([disconnect, () => room.failOver(), () => room.changeRights("alice")])();
    if (joins && step % 300 === 150) machine[machine.roomHanded("a") ? "leave" : "join"]("a").catch(() => {});
    world.transport();
    if (step % 300) continue;
    world.settle(5_000);
    world.rooms.forEach((room, index) => {
      const [messages, all] = [[...got.get(room.stream).values()], room.visible()];
      // Of the messages before its first connection it may get the unread ones.
      const first = Math.max(Math.min(all.length - messages.length, earlier[index]), earlier[index] - unread[index]);
      assert.deepEqual(messages, all.slice(first).map((message) => shown(message, "alice")));
    });
  }
}

it("a member gets each message once and in order, with all its changes, through breaks and changes of owner", () => {
  forEachSeed((world) => followAsMember(world, {}));
});

it("a member misses nothing if its first list overtakes live messages, and no unread message if that never comes", () => {
  forEachSeed((world) => followAsMember(world, { isRushed: true }));
});

it("a member misses nothing if it joins and leaves a room at any time", () => {
  forEachSeed((world) => followAsMember(world, { joins: true }));
});
