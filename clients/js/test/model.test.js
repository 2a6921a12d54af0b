// Randomized simulation of the client and its live lists against a model of the cluster.
// `RINGPOST_SIM_RUNS` sets the number of runs, and `RINGPOST_SIM_SEED` reproduces a single run.

import assert from "node:assert/strict";
import { it } from "node:test";

import { errorFromWire } from "../src/errors.js";
import { applyChange } from "../src/live/entries.js";
import { createModel } from "../src/live/model.js";
import { VERIFY_MS } from "../src/live/view.js";
import { createMachine } from "../src/machine.js";
import { settingsOf } from "../src/options.js";
import { take } from "../src/wire.js";
import { handleRequest, Room, seededRandom, shown } from "./support/model_node.js";

const { RINGPOST_SIM_RUNS = 200, RINGPOST_SIM_SEED } = process.env;
const SEEDS = RINGPOST_SIM_SEED ? [Number(RINGPOST_SIM_SEED)] : Array.from({ length: RINGPOST_SIM_RUNS }, (_, index) => index + 1);
const USERS = ["alice", "bob", "carol"];

/** The simulated cluster, network and clock. `session` is the code under test. */
class World {
  now = 0;
  /** Requests that the cluster has yet to handle, and replies in flight to the client. */
  requests = [];
  replies = [];
  isConnected = false;
  faultsDisabled = false;
  /** Returns whether the user's read position in a room is allowed to advance. */
  mayRead = () => true;

  constructor(seed) {
    this.random = seededRandom(seed);
    let ticks = 0;
    this.rooms = ["a", "b", "c", "d"].map((name) => new Room(name, "alice", () => (ticks += 1)));
    // With enough rooms, the client compares tags after a reconnect instead of reading the list.
    this.quiet = Array.from({ length: seed % 2 ? 0 : 17 }, (_, number) => new Room(`q${number}`, "alice", () => (ticks += 1)));
    for (const room of this.quiet) room.add("alice");
    this.pageMax = this.pick([2, 3, 1000, 1000]);
    for (const room of this.rooms) USERS.forEach((user) => room.add(user));
    for (let step = 0; step < 30; step += 1) this.write();
  }

  all = () => [...this.rooms, ...this.quiet];
  chance = (probability) => this.random() < probability;
  pick = (items) => items[Math.floor(this.random() * items.length)];
  takeAny = (items) => items.splice(Math.floor(this.random() * items.length), 1)[0];

  /** Has a random user send, change, react to or read a message. */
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
    for (const room of this.all()) room.connect();
    Object.assign(this, { requests: [], replies: [], isConnected: true });
    this.session.online();
  }

  disconnect() {
    if (this.isConnected) this.session.offline();
    this.isConnected = false;
  }

  /** Delivers one frame, request or reply, or advances the clock. */
  transport() {
    if (!this.isConnected) return void (this.chance(0.1) && this.connect());
    const room = this.pick(this.rooms);
    const isDown = (room) => !this.faultsDisabled && !this.quiet.includes(room) && this.chance(0.03);
    const roll = this.random();
    if (roll < 0.5 && room.live.length) this.session.onFrame(room.live.shift());
    else if (roll < 0.7 && this.requests.length) this.replies.push(...[handleRequest(this.all(), this.takeAny(this.requests), { ...this, isDown }) ?? []].flat());
    else if (roll < 0.9 && this.replies.length) this.session.reply(this.takeAny(this.replies));
    else this.now += 40;
    this.session.tick();
  }

  /** Runs without faults until nothing is in flight and no timer is due within `waitMs`. */
  settle(waitMs) {
    this.faultsDisabled = true;
    for (let steps = 0; ; steps += 1) {
      assert.ok(steps < 100_000, "the client never stops sending requests");
      this.transport();
      if (!this.isConnected || this.requests.length || this.replies.length || this.rooms.some(({ live }) => live.length)) continue;
      if (this.session.deadline() > this.now + waitMs) break;
      this.now = Math.max(this.now, this.session.deadline());
    }
    this.faultsDisabled = false;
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

/** Creates the live lists and attaches them to `world`. */
function attachLists(world) {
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
    reply: (reply) => take(waiting, reply.id).done(reply.error && errorFromWire(reply.error), reply.online ?? reply),
    online() {
      // The client does not retry the outbox's sends, so a send without a receipt fails with an
      // unknown outcome.
      for (const [id, { request }] of waiting) {
        if (request.type === "send") take(waiting, id).done(errorFromWire({ retry: true }));
      }
      model.online();
    },
  };
  return model;
}

/**
 * Checks unread counts and read positions, which must be correct even before the delayed
 * verification against the node.
 */
function assertCounts(world, model, chats) {
  const counts = ({ unread, mentions, data, prefs }) => ({ unread, mentions, data, prefs });
  for (const room of world.rooms.filter(({ members, isAmbiguous }) => members.has("alice") && !isAmbiguous)) {
    assert.deepEqual(counts(model.snapshot().rooms.find((shown) => shown.room === room.name)), counts(room.summary()));
    if (chats.has(room) && !room.hidesMove) assert.deepEqual(chats.get(room).snapshot().members, room.memberList());
  }
  for (const room of world.rooms) room.isAmbiguous = room.hidesMove = false;
}

function assertAgree(world, model, chats) {
  const summaries = world.all().filter(({ members }) => members.has("alice")).map((room) => room.summary());
  const expected = summaries.map((room) => (room.last ? { ...room, last: shown(room.last, "alice") } : room));
  const { status, rooms, unread } = model.snapshot();
  const byName = (all) => all.toSorted((one, other) => one.room.localeCompare(other.room));
  assert.equal(status, "live");
  assert.deepEqual(byName(rooms), byName(expected));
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

it("the live lists never show incorrect text and converge with the cluster once it is idle", () => {
  forEachSeed((world) => {
    const model = attachLists(world);
    const chats = new Map();
    const hasFaults = world.chance(0.7);
    /** IDs of the messages that the user has sent, by room. */
    const written = new Map(world.rooms.map((room) => [room, []]));
    let pendingJumps = 0;
    function jump(chat, to) {
      pendingJumps += 1;
      chat.jumpTo(to, (isShown) => {
        pendingJumps -= 1;
        assert.ok(!isShown || (to ? chat.timeline.get(to) : !chat.timeline.hasNewer));
      });
    }
    for (let step = 1; step <= 1500; step += 1) {
      const room = world.pick(world.rooms);
      const chat = chats.get(room);
      if (world.chance(0.2)) world.write();
      if (world.chance(0.02)) room.coalesce();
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
        const members = [() => room.remove(user), () => room.togglePermissions("alice"), add, add];
        world.pick([() => world.disconnect(), () => room.failOver(), () => room.dropLive(), ...members])();
      }
      world.transport();
      for (const room of world.rooms) {
        const messages = chats.get(room)?.snapshot().messages ?? [];
        assert.equal(new Set(messages.map(({ id }) => id)).size, messages.length, "a message is shown twice");
        const last = model.snapshot().rooms.find((shown) => shown.room === room.name)?.last;
        for (const message of [...messages, last]) assert.ok(!message?.offset || room.bodies.get(message.id).has(message.body), `incorrect text: ${message?.body}`);
      }
      if (step % 100) continue;
      world.settle(5_000);
      assertCounts(world, model, chats);
      assert.equal(pendingJumps, 0);
      world.settle(VERIFY_MS);
      assertAgree(world, model, chats);
      // Every message that the user sent is stored exactly once and in order, unless it failed.
      for (const [room, ids] of written) {
        const failed = model.outbox.to(room.name).filter(({ state }) => state === "failed").map(({ id }) => id);
        const stored = room.stored.map(({ now }) => now.id).filter((id) => ids.includes(id) && !failed.includes(id));
        assert.deepEqual(stored, ids.filter((id) => !failed.includes(id)));
        assert.ok(hasFaults || !failed.length);
      }
    }
  });
});

it("an append adds parts and extends the last part's text without mutating the original", () => {
  const before = { body: [{ type: "text", text: "a" }] };
  const grown = applyChange(applyChange(before, { text: "b" }), { parts: [{ type: "tool" }, { text: "c", type: "text" }], text: "d" });
  assert.deepEqual(grown.body, [{ type: "text", text: "ab" }, { type: "tool" }, { text: "cd", type: "text" }]);
  assert.deepEqual(applyChange({ body: [] }, { text: "" }).body, []);
  assert.deepEqual(before.body, [{ type: "text", text: "a" }]);
  assert.equal(applyChange({ body: "a", truncated: true }, { text: "z" }).body, "a");
});

it("new messages and reads in a healthy cluster trigger no requests", () => {
  const world = new World(1);
  const model = attachLists(world);
  const [room] = world.rooms;
  for (const message of room.stored) room.change(message, "finish");
  const chats = new Map([[room, model.open(room.name)]]);
  world.settle(5_000);
  // A chat cannot know what its members have left unread until it has seen one live message.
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
  for (const frame of room.live.splice(0)) model.onFrame(frame);
  assertAgree(world, model, chats);
  assert.ok(model.deadline() >= world.now + VERIFY_MS / 2 && model.deadline() <= world.now + VERIFY_MS);
  // UIs re-render on identity changes, so unchanged objects must be reused.
  const after = chats.get(room).snapshot();
  assert.equal(after, chats.get(room).snapshot());
  assert.equal(after.messages.length, before.messages.length + 3);
  assert.ok(before.messages.every((message, index) => message === after.messages[index]));
});

it("room members spread out their list verification, however many messages arrive", () => {
  const seconds = new Map();
  for (let seed = 1; seed <= 200; seed += 1) {
    const world = new World(seed);
    const model = attachLists(world);
    const [room] = world.rooms;
    model.open(room.name);
    world.settle(5_000);
    for (let count = 0; count < 50; count += 1) room.send("bot");
    for (const frame of room.live.splice(0)) model.onFrame(frame);
    for (let second = 0; second <= VERIFY_MS / 1000; second += 1, world.now += 1000) {
      model.tick();
      for (const { type } of world.requests.splice(0)) seconds.set(`${type} ${second}`, (seconds.get(`${type} ${second}`) ?? 0) + 1);
    }
  }
  assert.equal([...seconds.values()].reduce((sum, count) => sum + count), 200);
  assert.ok(Math.max(...seconds.values()) <= 20, String([...seconds]));
});

/**
 * Creates a client state machine and attaches it to `world`. `onEvent` receives the events that the
 * application would see.
 */
function attachClient(world, onEvent) {
  let link;
  const items = [];
  const ignore = () => {};
  const machine = createMachine(settingsOf({ url: "ws://n1", user: "alice", WebSocket: Object, backoffMaxMs: 20, backoffFirstMs: 20 }), {
    ...{ open: ignore, close: ignore, end: ignore, now: () => world.now, date: () => world.now, random: world.random },
    locate: (trial) => (link = trial),
    write: (_, text) => text.includes('"id"') && world.requests.push(JSON.parse(text)),
    message: (item) => items.push(item),
    emit: onEvent,
  });
  const { connections } = machine;
  const onFrame = (frame) => connections.text(link, JSON.stringify(frame));
  world.session = {
    onFrame,
    reply: onFrame,
    deadline: machine.deadline,
    offline: () => connections.closed(link, 1006, ""),
    online() {
      world.now += 20;
      machine.tick();
      onFrame({ type: "welcome", user: "alice", heartbeat_ms: 1e9 });
    },
    tick() {
      machine.tick();
      for (const item of items.splice(0)) {
        onEvent(item.name, item.message);
        machine.onConsumed(item);
      }
    },
  };
  return machine;
}

/**
 * Runs a client through disconnects and failovers, and checks its events against the rooms.
 * @param {World} world
 * @param {{isRushed?: boolean, joins?: boolean}} options
 * - `isRushed`: start writes and faults before the first room list arrives
 * - `joins`: have the application repeatedly join and leave a room
 */
function followAsMember(world, { isRushed, joins }) {
  const received = new Map(world.rooms.map(({ stream }) => [stream, new Map()]));
  const machine = attachClient(world, (name, detail) => {
    assert.notEqual(name, "gap");
    const messages = received.get(detail.stream);
    const id = detail.message?.id ?? detail.target ?? detail.id;
    if (name === "message") assert.ok(!messages.has(id) && messages.set(id, shown(detail, "alice")), `${id} was delivered twice`);
    else if (messages?.has(id)) messages.set(id, applyChange(messages.get(id), detail, "alice"));
    const room = world.rooms.find(({ stream }) => stream === detail.stream);
    if (messages?.has(id)) assert.ok(room.bodies.get(id).has(messages.get(id).body), `incorrect text for ${id}`);
  });
  // If the first connection ends before a room has been listed, the client can only start from that
  // room's read position. The user's other devices therefore only read rooms that have already
  // delivered a message, unless the first connection is kept up until all rooms are listed.
  const listed = new Set();
  const { reply } = world.session;
  world.session.reply = (frame) => {
    if (frame.type === "rooms") for (const { room } of frame.rooms) listed.add(room);
    reply(frame);
  };
  const awaitsList = isRushed && world.chance(0.5);
  world.mayRead = (room) => !isRushed || awaitsList || received.get(room.stream).size > 0;
  const disconnect = () => (!awaitsList || listed.size === world.all().length) && world.disconnect();
  // The client also cannot catch up on a room that it has never seen if the room moves between
  // pages of the list, so use a single page.
  if (isRushed) Object.assign(world, { listMax: 1000 }).connect();
  else world.settle(5_000);
  const earlier = world.rooms.map(({ stored }) => stored.length);
  const unread = world.rooms.map((room) => room.stored.filter(({ now }) => now.offset > room.summary().read.offset).length);
  for (let step = 1; step <= 1500; step += 1) {
    const room = world.pick(world.rooms);
    if (world.chance(isRushed && step < 30 ? 0.8 : 0.2)) world.write();
    if (world.chance(0.02)) room.coalesce();
    if (world.chance(0.03)) world.pick([disconnect, () => room.failOver(), () => room.togglePermissions("alice")])();
    if (joins && step % 300 === 150) machine[machine.roomPosition("a") ? "leave" : "join"]("a").catch(() => {});
    world.transport();
    if (step % 300) continue;
    world.settle(5_000);
    world.rooms.forEach((room, index) => {
      const [messages, all] = [[...received.get(room.stream).values()], room.visible()];
      // From before its first connection, the client may only receive unread messages.
      const first = Math.max(Math.min(all.length - messages.length, earlier[index]), earlier[index] - unread[index]);
      assert.deepEqual(messages, all.slice(first).map((message) => shown(message, "alice")));
    });
  }
}

it("a member receives every message and change once and in order across disconnects and failovers", () => {
  forEachSeed((world) => followAsMember(world, {}));
});

it("a member misses nothing if its first list overtakes live messages, and nothing unread if it never arrives", () => {
  forEachSeed((world) => followAsMember(world, { isRushed: true }));
});

it("a member misses nothing if it joins and leaves a room at any time", () => {
  forEachSeed((world) => followAsMember(world, { joins: true }));
});
