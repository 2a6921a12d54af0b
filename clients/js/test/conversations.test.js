// Tests how the client state machine handles message changes and catches up on the rooms that the
// user is a member of.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { Events } from "../src/events.js";
import { scripted } from "./support/fakes.js";

const at = (offset, epoch = "r") => ({ epoch, offset });
const inRoom = (offset, from = "bob") => ({ type: "message", stream: "room:a", ...at(offset), from, id: `m${offset}`, body: "" });
const appended = (stream, position) => ({ type: "appended", stream, ...position, from: "bob", target: "m1", text: "x" });
/** Builds a room list entry. The session receives live entries after `start`. */
const listed = (room, read, top, start = top) => ({ room, read: at(read), top: at(top), start: at(start) });
const added = (room, start) => ({ type: "member", room, user: "alice", member: true, start: at(start) });
const pageFor = ({ id }, top, messages = []) => ({ type: "history", id, ...at(top), top: at(top), messages });
const edited = (position) => ({ type: "changed", stream: "room:a", ...position, message: inRoom(5) });
const rejected = ({ id }) => ({ type: "receipt", id, status: "failed", error: { code: "not_allowed", retry: false } });
/** Returns the offsets of the messages and changes delivered since the last call. */
const offsets = (script) => script.actions("message").map(([, { message }]) => message.offset);

/** Drops the connection and reconnects. Returns the new link and the requests written to it. */
function reconnect(script, link) {
  script.closed(link, 1006);
  script.at(script.machine.deadline());
  const next = script.located().link;
  script.welcome(next, { epoch: "e", offset: 0, recovered: true });
  return [next, script.at(script.now).written()];
}

/**
 * Returns a client that is a member of room `a` and has received offset 5 on its first connection.
 */
function member(options) {
  const script = scripted({ catchUp: true, ...options });
  const link = script.connect();
  const [{ type, id }] = script.at(0).written();
  script.receive(link, { type, id, rooms: [listed("a", 1, 5, 4)] });
  assert.deepEqual([type, script.at(0).written()], ["rooms", []]);
  script.receive(link, inRoom(5));
  script.machine.onConsumed(script.actions("message")[0][1]);
  return { script, link };
}

/** Like `member`, but the application has also joined the room explicitly. */
function subscriber() {
  const { script, link } = member();
  void script.machine.join("a");
  script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
  return { script, link };
}

describe("changes", () => {
  it("are retried after a reconnect with the same IDs, in order with sends", () => {
    const script = scripted();
    const link = script.connect();
    for (const type of ["send", "append", "edit", "cancel", "delete", "react", "prefs", "read"]) void script.machine.request({ type });
    const first = script.written();
    assert.deepEqual(reconnect(script, link)[1], first);
  });

  it("fail with `unknown` if they are reactions or preferences too old to retry safely", async () => {
    const script = scripted();
    const link = script.connect();
    const outcomes = ["react", "prefs"].map((type) => script.machine.request({ type }).catch(({ code }) => code));
    script.closed(link, 1006);
    script.slept = 1000;
    script.welcome(script.at(script.machine.deadline()).located().link, { dedupe_window_ms: 1000 });
    assert.deepEqual([script.written(), await Promise.all(outcomes)], [[], ["unknown", "unknown"]]);
  });

  /** Appends to the message `target`, recording any failure in `errors`. */
  function append(script, errors, id, target, text = "") {
    const reply = script.machine.request({ type: "append", to: { room: "a" }, target, text }, { id });
    reply.catch(({ code, retry, definite }) => errors.push([id, code, retry, definite]));
  }

  it("queued behind a failed append are not retried in a new session, where they would leave a gap", async () => {
    const [script, errors] = [scripted(), []];
    const link = script.connect();
    for (const [id, target] of [["a0", "m"], ["a1", "m"], ["b1", "n"], ["a2", "m"]]) append(script, errors, id, target);
    script.receive(link, { type: "receipt", id: "a1", status: "failed", error: { code: "inbox_full", retry: true } });
    script.actions();
    assert.deepEqual(reconnect(script, link)[1].map(({ id }) => id), ["a0", "b1"]);
    await null;
    assert.deepEqual(errors, [["a1", "inbox_full", true, true], ["a2", "inbox_full", true, false]]);
    for (const id of ["a1", "a2"]) append(script, errors, id, "m");
    assert.deepEqual(script.written().map(({ id }) => id), ["a1", "a2"]);
  });

  it("queued behind an oversized append are not sent", async () => {
    const [script, errors] = [scripted(), []];
    append(script, errors, "a1", "m", "x".repeat(200));
    append(script, errors, "a2", "m");
    script.welcome(script.at(0).located().link, { max_message_bytes: 200 });
    await null;
    assert.deepEqual([script.written(), errors], [[], [["a1", "too_large", false, true], ["a2", "too_large", false, true]]]);
  });

  it("advance the inbox position and are deduplicated across connections", () => {
    const script = scripted();
    const link = script.connect();
    for (const offset of [2, 3, 2, 3, 4]) script.receive(link, appended("inbox", at(offset, "e")));
    const items = script.actions("message").map(([, item]) => item);
    assert.deepEqual(items.map(({ name, message }) => [name, message.offset]), [2, 3, 4].map((offset) => ["appended", offset]));
    items.forEach(script.machine.onConsumed);
    assert.deepEqual(script.at(100).written(), [{ type: "ack", stream: "inbox", ...at(4, "e") }]);
  });

  it("queue behind an unconsumed message but need no listener themselves", () => {
    const [taken, received] = [[], []];
    const events = new Events(({ message }) => taken.push(message));
    events.on("appended", (detail) => received.push(detail));
    ["changed", "message", "appended"].forEach((name, message) => events.message({ name, message }));
    assert.deepEqual([taken, received], [[0], []]);
    events.on("message", (detail) => received.push(detail));
    events.message({ name: "changed", message: 3 });
    assert.deepEqual([taken, received], [[0, 1, 2, 3], [1, 2]]);
  });
});

describe("a presence subscription to a room's members", () => {
  function subscribe(script, link, room, online, isSubscribed = true) {
    void script.machine.presence({ room, members: true }, isSubscribed);
    script.receive(link, { type: "presence", id: script.written()[0].id, online });
  }

  it("is renewed after a reconnect and reports what changed in the meantime", () => {
    const script = scripted();
    const link = script.connect();
    subscribe(script, link, "a", { bob: false, cy: false });
    script.receive(link, { type: "presence_change", user: "cy", online: true });
    const [next, [{ id, ...request }]] = reconnect(script, link);
    assert.deepEqual(request, { type: "presence", subscribe: true, room: "a", members: true });
    script.receive(next, { type: "presence", id, online: { bob: true, cy: true } });
    assert.deepEqual(script.actions("emit").map(([, , change]) => change), [{ user: "bob", online: true }]);
  });

  it("is renewed after unsubscribing from another room that shares a member", () => {
    const script = scripted();
    const link = script.connect();
    for (const [room, online] of Object.entries({ a: { bob: true }, b: { bob: true }, c: { cy: true } })) subscribe(script, link, room, online);
    subscribe(script, link, "a", { bob: true }, false);
    assert.deepEqual(script.at(100).written().map(({ room }) => room), ["b"]);
  });
});

describe("a member", () => {
  it("fetches history after a reconnect and holds live messages until it has caught up", () => {
    const { script, link } = member();
    script.receive(link, inRoom(6));
    assert.deepEqual(offsets(script), [6]);
    const [next, [list]] = reconnect(script, link);
    script.receive(next, inRoom(9));
    script.receive(next, { type: "rooms", id: list.id, rooms: [listed("a", 9, 9)] });
    const [page] = script.at(script.now).written();
    assert.deepEqual([page.type, page.stream, page.since], ["history", "room:a", at(6)]);
    script.receive(next, inRoom(10));
    script.receive(next, inRoom(11));
    script.receive(next, { type: "history", id: page.id, ...at(10), top: at(10), messages: [7, 9, 10].map((offset) => inRoom(offset)) });
    assert.deepEqual(offsets(script), [7, 9, 10, 11]);
  });

  it("skips history for an unchanged room and fetches the unread messages of a new one", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5), listed("b", 3, 8)] });
    assert.deepEqual(script.at(script.now).written().map(({ stream, since }) => [stream, since]), [["room:b", at(3)]]);
  });

  it("with many rooms keeps 32 history requests in flight, and never waits for a timer", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: Array.from({ length: 500 }, (_, room) => listed(`r${room}`, 1, 2)) });
    const rounds = [];
    for (let requests; (requests = script.at(script.now).written()).length; ) {
      rounds.push(requests.length);
      for (const request of requests) script.receive(next, pageFor(request, 2));
    }
    assert.deepEqual(rounds, [...Array(15).fill(32), 20]);
  });

  it("fetches a room that has not changed if it never received what the last list showed", () => {
    const script = scripted({ catchUp: true });
    const link = script.connect();
    const rooms = Array.from({ length: 20 }, (_, tag) => ({ ...listed(`r${tag}`, 1, 7, tag ? 7 : 5), tag }));
    script.receive(link, { type: "rooms", id: script.at(0).written()[0].id, rooms });
    const [next, [{ id, sums }]] = reconnect(script, link);
    assert.deepEqual(sums, [90, 100]);
    script.receive(next, { type: "rooms", id, rooms: [], changed: { buckets: [], tags: [] } });
    assert.deepEqual(script.at(script.now).written().map(({ stream, since }) => [stream, since]), [["room:r0", at(5)]]);
  });

  it("with many rooms first catches up on those with buffered live messages", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: Array.from({ length: 2000 }, (_, room) => listed(`r${room}`, 1, 2)) });
    script.receive(next, { ...inRoom(3), stream: "room:r1999" });
    assert.equal(script.at(script.now).written()[0].stream, "room:r1999");
  });

  it("requests no history while its buffer is full and catches up once it is drained", () => {
    const { script, link } = member({ bufferMax: 2 });
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 8)] });
    const [page] = script.at(script.now).written();
    script.receive(next, { type: "history", id: page.id, ...at(8), top: at(8), messages: [6, 7, 8].map((offset) => inRoom(offset)) });
    const items = script.actions("message").map(([, item]) => item);
    script.receive(next, inRoom(9));
    assert.deepEqual(script.at(script.now + 1000).written(), []);
    assert.ok(script.machine.deadline() > script.now);
    items.forEach(script.machine.onConsumed);
    const last = script.at(script.now).located().link;
    script.welcome(last);
    script.receive(last, inRoom(10));
    assert.deepEqual(script.at(script.now).written().at(-1).since, at(7));
  });

  it("does not treat the first list's top or a read position as already received", () => {
    // Each case lists the offsets received before and after the room list, the list's read
    // position, and the expected resume position.
    for (const [before, after, read, since] of [[[], [], 2, 5], [[], [], 7, 5], [[6], [], 2, 6], [[], [6], 7, 6]]) {
      const script = scripted({ catchUp: true });
      const link = script.connect();
      const [first] = script.at(0).written();
      for (const offset of before) script.receive(link, inRoom(offset));
      script.receive(link, { type: "rooms", id: first.id, rooms: [listed("a", read, 7, 5)] });
      for (const offset of after) script.receive(link, inRoom(offset));
      const [next, [{ id }]] = reconnect(script, link);
      script.receive(next, { type: "rooms", id, rooms: [listed("a", 7, 7)] });
      assert.deepEqual(script.at(script.now).written().map((page) => page.since), [at(since)]);
    }
  });

  it("receives a new room's messages that a later list overtook, even if they are already read", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("b", 7, 7, 5)] });
    assert.deepEqual(script.at(script.now).written().map((page) => page.since), [at(5)]);
  });

  it("refetches the list until its session is listening to every room", () => {
    const script = scripted({ catchUp: true });
    const link = script.connect();
    script.receive(link, { type: "rooms", id: script.at(0).written()[0].id, rooms: [{ ...listed("a", 7, 7), start: undefined }] });
    assert.deepEqual(script.at(100).written().map(({ type }) => type), ["rooms"]);
  });

  for (const order of [["join", "rooms"], ["rooms", "join"]]) {
    it(`that joins while disconnected receives missed messages if the ${order[0]} reply arrives first`, () => {
      const { script, link } = member();
      script.closed(link, 1006);
      void script.machine.join("a");
      const [next, [join, list]] = reconnect(script, link);
      const replies = {
        join: { type: "receipt", id: join.id, status: "joined", ...at(8) },
        rooms: { type: "rooms", id: list.id, rooms: [listed("a", 1, 8)] },
      };
      for (const name of order) script.receive(next, replies[name]);
      assert.deepEqual(script.machine.roomPosition("a"), at(5));
      const [page] = script.at(script.now).written();
      script.receive(next, inRoom(9));
      const edit = { type: "changed", stream: "room:a", ...at(7), message: inRoom(5) };
      script.receive(next, { type: "history", id: page.id, ...at(8), top: at(8), messages: [inRoom(6), edit, inRoom(8)] });
      assert.deepEqual([page.since, offsets(script)], [at(5), [6, 7, 8, 9]]);
    });
  }

  it("that joins from a position while catching up receives only the replay", () => {
    const { script, link } = member();
    const [next] = reconnect(script, link);
    void script.machine.join("a", at(3));
    script.receive(next, inRoom(6));
    script.receive(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(3) });
    for (const offset of [4, 5, 6]) script.receive(next, inRoom(offset));
    assert.deepEqual(offsets(script), [4, 5, 6]);
  });

  it("that leaves before rejoining falls back to history", () => {
    const { script, link } = member();
    void script.machine.join("a");
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
    const [next, [join, list]] = reconnect(script, link);
    script.receive(next, { type: "receipt", id: join.id, status: "failed", error: { code: "unreachable", retry: true } });
    script.receive(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 8)] });
    void script.machine.leave("a");
    assert.deepEqual(script.at(script.now).written().map(({ type, since }) => [type, since]), [["leave", undefined], ["history", at(5)]]);
  });

  it("that leaves during a join replay fetches the rest from history", () => {
    const { script, link } = subscriber();
    const [next, [join, list]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 7)] });
    script.receive(next, { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] });
    void script.machine.leave("a");
    const request = script.at(script.now).written().at(-1);
    assert.deepEqual(request.since, at(5));
    // The node stops the replay and continues with live messages.
    for (const offset of [6, 8]) script.receive(next, inRoom(offset));
    script.receive(next, pageFor(request, 7, [inRoom(6), inRoom(7)]));
    assert.deepEqual(offsets(script), [6, 7, 8]);
  });

  it("that leaves while a page is in flight does not treat that page as the end of the room", () => {
    const { script, link } = member();
    const [next, [list]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 6)] });
    const [early] = script.at(script.now).written();
    void script.machine.join("a");
    script.receive(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(6) });
    script.receive(next, { type: "error", room: "a", code: "unreachable", retry: true });
    script.receive(next, inRoom(7));
    void script.machine.leave("a");
    script.receive(next, pageFor(early, 6, [inRoom(6)]));
    const again = script.at(script.now + 100).written().at(-1);
    script.receive(next, pageFor(again, 7, [inRoom(6), inRoom(7)]));
    assert.deepEqual(offsets(script), [6, 7]);
  });

  it("whose join is rejected or permanently ended falls back to history", () => {
    for (const isEnded of [false, true]) {
      const { script, link } = subscriber();
      const [next, [join, list]] = reconnect(script, link);
      script.receive(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 7)] });
      script.receive(next, isEnded ? { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] } : rejected(join));
      if (isEnded) script.receive(next, { type: "error", room: "a", code: "not_allowed", retry: false });
      assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(5)]);
    }
  });

  it("that is removed while catching up reports a gap and delivers the buffered messages", () => {
    const { script, link } = member();
    const [next] = reconnect(script, link);
    script.receive(next, inRoom(8));
    script.receive(next, { type: "member", room: "a", user: "alice", member: false });
    assert.deepEqual(script.actions().map(([, what]) => what.message?.offset ?? what), ["gap", 8, "member"]);
  });

  it("deduplicates changes from overlapping sessions even if the history request is rejected", () => {
    const { script, link } = member();
    for (const offset of [6, 7]) script.receive(link, appended("room:a", at(offset)));
    const [next] = reconnect(script, link);
    script.receive(next, appended("room:a", at(6)));
    script.receive(next, rejected(script.at(script.now).written()[0]));
    for (const offset of [7, 8]) script.receive(next, appended("room:a", at(offset)));
    assert.deepEqual(offsets(script), [8]);
  });

  it("does not rewind its position for an overtaken message from an earlier epoch", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 6, 5)] });
    const top = at(8, "s");
    script.receive(next, { ...pageFor(script.at(script.now).written()[0], 8, [inRoom(6), edited(top)]), ...top, top });
    for (const entry of [inRoom(6), edited(top)]) script.receive(next, entry);
    const [last] = reconnect(script, next);
    script.receive(last, inRoom(9));
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [top]);
  });

  for (const isOvertaken of [false, true]) {
    it(`catches up on a new room that moves between pages${isOvertaken ? ", if the last page overtakes its message" : ""}`, () => {
      const { script, link } = member();
      const other = (offset) => ({ ...inRoom(offset), stream: "room:b" });
      const [next, [{ id }]] = reconnect(script, link);
      script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5)], next: "a" });
      const frames = [other(3), { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] }];
      for (const frame of isOvertaken ? frames.reverse() : frames) script.receive(next, frame);
      const [lookup] = script.at(script.now).written();
      assert.deepEqual(lookup, { type: "rooms", id: lookup?.id, tags: true, only: ["b"] });
      script.receive(next, { type: "rooms", id: lookup.id, rooms: [listed("b", 1, 3, 2)] });
      const [page] = script.at(script.now).written();
      assert.deepEqual(page.since, at(1));
      script.receive(next, pageFor(page, 3, [other(2), other(3)]));
      assert.deepEqual(offsets(script), [2, 3]);
    });
  }

  it("looks up unlisted rooms once, 100 at a time, and delivers the messages of non-member rooms", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5)], next: "a" });
    for (let number = 0; number < 101; number += 1) script.receive(next, { ...inRoom(3), stream: `room:r${number}` });
    for (const [count, delivered] of [[undefined, 0], [100, 100], [1, 1]]) {
      const [{ id, only }] = script.at(script.now).written();
      assert.equal(only?.length, count);
      script.receive(next, { type: "rooms", id, rooms: [] });
      assert.equal(offsets(script).length, delivered);
    }
    script.receive(next, { ...inRoom(4), stream: "room:r0" });
    assert.deepEqual([offsets(script), script.at(script.now).written()], [[4], []]);
  });

  it("keeps the position of a new room that a multi-page list missed", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5)], next: "a" });
    script.receive(next, { ...inRoom(3), stream: "room:b" });
    // The last page, and then the lookup by name.
    script.receive(next, { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] });
    script.receive(next, { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] });
    const [last, [list]] = reconnect(script, next);
    script.receive(last, { type: "rooms", id: list.id, rooms: [listed("b", 9, 9)] });
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(3)]);
  });

  it("receives the full join replay in a room that the backend added the session to", () => {
    const { script, link } = member();
    const other = (offset) => ({ ...inRoom(offset), stream: "room:b" });
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, other(3));
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5)] });
    void script.machine.join("b", at(1));
    script.receive(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(1) });
    for (const offset of [2, 3]) script.receive(next, other(offset));
    assert.deepEqual(offsets(script), [2, 3]);
  });

  it("discards the position of a non-member room after leaving it", () => {
    const { script, link } = member();
    void script.machine.leave("b");
    script.receive(link, { ...inRoom(3), stream: "room:b" });
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "left" });
    script.closed(link, 1006);
    void script.machine.join("b");
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "receipt", id, status: "joined", ...at(90) });
    assert.deepEqual(script.machine.roomPosition("b"), at(90));
  });

  it("keeps its position when its permissions change, even if a multi-page list missed the room", () => {
    const { script, link } = member();
    const permissions = added("a", 4);
    script.receive(link, permissions);
    assert.deepEqual(script.at(0).written(), []);
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [], next: "b" });
    script.receive(next, { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] });
    script.receive(next, permissions);
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(5)]);
  });

  it("does not let an overtaken change from an earlier epoch override a history page", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 6)] });
    const top = at(8, "s");
    script.receive(next, { type: "history", id: script.at(script.now).written()[0].id, ...top, top, messages: [edited(top)] });
    for (const position of [at(7), top]) script.receive(next, edited(position));
    assert.deepEqual(offsets(script), [8]);
  });

  it("reports a gap if history is incomplete or rejected, then delivers live messages", () => {
    for (const reply of [rejected({}), { type: "history", ...at(7), top: at(7), messages: [], recovered: false }]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 7)] });
      const [page] = script.at(script.now).written();
      script.receive(next, inRoom(8));
      script.receive(next, { ...reply, id: page.id });
      assert.deepEqual(script.actions().map(([, what]) => what.message?.offset ?? what), ["gap", 8]);
    }
  });

  it("receives other rooms' messages once the list arrives, even if the node does not support lists", () => {
    for (const reply of [{ type: "rooms", rooms: [] }, { type: "receipt", status: "failed", error: { code: "bad_request" } }]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      script.receive(next, { ...inRoom(3), stream: "room:added-by-a-backend" });
      assert.deepEqual(offsets(script), []);
      script.receive(next, { ...reply, id });
      assert.deepEqual(offsets(script), [3]);
    }
  });

  it("reports a gap in another room if its buffer overflows while waiting for the list", () => {
    for (const [count, gaps] of [[256, 0], [257, 1]]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      for (let offset = 1; offset <= count; offset += 1) script.receive(next, { ...inRoom(offset), stream: "room:other" });
      script.receive(next, { type: "rooms", rooms: [], id });
      assert.equal(script.actions("emit").filter(([, name]) => name === "gap").length, gaps);
    }
  });

  it("that has also joined uses the join replay and ignores live messages that precede it", () => {
    const { script, link } = member();
    void script.machine.join("a");
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
    const [next, [join]] = reconnect(script, link);
    script.receive(next, inRoom(8));
    script.receive(next, { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] });
    for (const offset of [7, 8]) script.receive(next, inRoom(offset));
    assert.deepEqual(offsets(script), [7, 8]);
    // A member keeps receiving messages during and after `leave`.
    void script.machine.leave("a");
    const request = script.at(script.now).written().at(-1);
    script.receive(next, inRoom(9));
    script.receive(next, pageFor(request, 8));
    assert.deepEqual(offsets(script), [9]);
  });

  it("does not receive its own message when echo is off", () => {
    const { script, link } = member();
    void script.machine.request({ type: "send" }, { id: "m6", noEchoRoom: "a" });
    const [next, written] = reconnect(script, link);
    script.receive(next, { type: "rooms", id: written.at(-1).id, rooms: [listed("a", 6, 7)] });
    const [{ id }] = script.at(script.now).written();
    script.receive(next, { type: "history", id, ...at(7), top: at(7), messages: [inRoom(6, "alice"), inRoom(7)] });
    assert.deepEqual(offsets(script), [7]);
  });

  it("tracks the position of a room when added to it and discards it when removed", () => {
    const { script, link } = member();
    script.receive(link, added("b", 4));
    script.receive(link, { type: "member", room: "a", user: "alice", member: false });
    assert.deepEqual(script.actions("emit").map(([, name, { room }]) => [name, room]), [["member", "b"], ["member", "a"]]);
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, { type: "rooms", id, rooms: ["a", "b"].map((room) => listed(room, 8, 9)) });
    assert.deepEqual(script.at(script.now + 100).written().map(({ stream, since }) => [stream, since.offset]), [["room:a", 8], ["room:b", 4]]);
  });

  it("keeps a room that it was added to while an older list was in flight", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.receive(next, added("b", 4));
    script.receive(next, { type: "rooms", id, rooms: [listed("a", 1, 5)] });
    const [last, [list]] = reconnect(script, next);
    script.receive(last, { type: "rooms", id: list.id, rooms: [listed("b", 9, 9)] });
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(4)]);
  });
});
