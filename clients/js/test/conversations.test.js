// The state machine with changes of messages, and with rooms of which the user is a member.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { Events } from "../src/events.js";
import { scripted } from "./support/fakes.js";

const at = (offset, epoch = "r") => ({ epoch, offset });
const inRoom = (offset, from = "bob") => ({ type: "message", stream: "room:a", ...at(offset), from, id: `m${offset}`, body: "" });
const appended = (stream, position) => ({ type: "appended", stream, ...position, from: "bob", target: "m1", text: "x" });
/** A room in a list. The session gets its entries after `start`. */
const listed = (room, read, top, start = top) => ({ room, read: at(read), top: at(top), start: at(start) });
const added = (room, start) => ({ type: "member", room, user: "alice", member: true, start: at(start) });
const pageFor = ({ id }, top, messages = []) => ({ type: "history", id, ...at(top), top: at(top), messages });
const edited = (position) => ({ type: "changed", stream: "room:a", ...position, message: inRoom(5) });
const refused = ({ id }) => ({ type: "receipt", id, status: "failed", error: { code: "not_allowed", retry: false } });
/** Returns the offsets of the messages and changes that the program has got since the last call. */
const offsets = (script) => script.done("message").map(([, { message }]) => message.offset);

/** Breaks the connection. Returns the next one and what the client asks there. */
function reconnect(script, link) {
  script.closed(link, 1006);
  script.at(script.machine.deadline());
  const next = script.located().link;
  script.welcome(next, { epoch: "e", offset: 0, recovered: true });
  return [next, script.at(script.now).written()];
}

/** Returns a client that is a member of the room `a`, where it has got the message 5 on its first connection. */
function member(options) {
  const script = scripted({ catchUp: true, ...options });
  const link = script.connect();
  const [{ type, id }] = script.at(0).written();
  script.said(link, { type, id, rooms: [listed("a", 1, 5, 4)] });
  assert.deepEqual([type, script.at(0).written()], ["rooms", []]);
  script.said(link, inRoom(5));
  script.machine.taken(script.done("message")[0][1]);
  return { script, link };
}

/** Like `member`, but the program has also joined the room. */
function subscriber() {
  const { script, link } = member();
  void script.machine.join("a");
  script.said(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
  return { script, link };
}

describe("changes", () => {
  it("are repeated after a reconnect with their ids, in order with the sends", () => {
    const script = scripted();
    const link = script.connect();
    for (const type of ["send", "append", "edit", "cancel", "delete", "react", "prefs", "read"]) void script.machine.request({ type });
    const first = script.written();
    assert.deepEqual(reconnect(script, link)[1], first);
  });

  it("fail with `unknown` if they are reactions or settings that are too old to repeat", async () => {
    const script = scripted();
    const link = script.connect();
    const outcomes = ["react", "prefs"].map((type) => script.machine.request({ type }).catch(({ code }) => code));
    script.closed(link, 1006);
    script.slept = 1000;
    script.welcome(script.at(script.machine.deadline()).located().link, { dedupe_window_ms: 1000 });
    assert.deepEqual([script.written(), await Promise.all(outcomes)], [[], ["unknown", "unknown"]]);
  });

  /** Appends to the message `target`. `errors` gets the outcome of a failure. */
  function append(script, errors, id, target, text = "") {
    const reply = script.machine.request({ type: "append", to: { room: "a" }, target, text }, { id });
    reply.catch(({ code, retry, definite }) => errors.push([id, code, retry, definite]));
  }

  it("behind a failed append are not repeated in another session, where they would leave a hole", async () => {
    const [script, errors] = [scripted(), []];
    const link = script.connect();
    for (const [id, target] of [["a0", "m"], ["a1", "m"], ["b1", "n"], ["a2", "m"]]) append(script, errors, id, target);
    script.said(link, { type: "receipt", id: "a1", status: "failed", error: { code: "inbox_full", retry: true } });
    script.done();
    assert.deepEqual(reconnect(script, link)[1].map(({ id }) => id), ["a0", "b1"]);
    await null;
    assert.deepEqual(errors, [["a1", "inbox_full", true, true], ["a2", "inbox_full", true, false]]);
    for (const id of ["a1", "a2"]) append(script, errors, id, "m");
    assert.deepEqual(script.written().map(({ id }) => id), ["a1", "a2"]);
  });

  it("behind an append that is too large for the connection are not sent", async () => {
    const [script, errors] = [scripted(), []];
    append(script, errors, "a1", "m", "x".repeat(200));
    append(script, errors, "a2", "m");
    script.welcome(script.at(0).located().link, { max_message_bytes: 200 });
    await null;
    assert.deepEqual([script.written(), errors], [[], [["a1", "too_large", false, true], ["a2", "too_large", false, true]]]);
  });

  it("move the position of the inbox, and are dropped if a new connection repeats them", () => {
    const script = scripted();
    const link = script.connect();
    for (const offset of [2, 3, 2, 3, 4]) script.said(link, appended("inbox", at(offset, "e")));
    const items = script.done("message").map(([, item]) => item);
    assert.deepEqual(items.map(({ name, message }) => [name, message.offset]), [2, 3, 4].map((offset) => ["appended", offset]));
    items.forEach(script.machine.taken);
    assert.deepEqual(script.at(100).written(), [{ type: "ack", stream: "inbox", ...at(4, "e") }]);
  });

  it("wait behind a message that nobody reads, but need no reader themselves", () => {
    const [taken, heard] = [[], []];
    const events = new Events(({ message }) => taken.push(message));
    events.on("appended", (detail) => heard.push(detail));
    ["changed", "message", "appended"].forEach((name, message) => events.message({ name, message }));
    assert.deepEqual([taken, heard], [[0], []]);
    events.on("message", (detail) => heard.push(detail));
    events.message({ name: "changed", message: 3 });
    assert.deepEqual([taken, heard], [[0, 1, 2, 3], [1, 2]]);
  });
});

describe("a subscription to the members of a room", () => {
  function subscribe(script, link, room, online, is = true) {
    void script.machine.presence({ room, members: true }, is);
    script.said(link, { type: "presence", id: script.written()[0].id, online });
  }

  it("is renewed after a break, and reports what has changed meanwhile", () => {
    const script = scripted();
    const link = script.connect();
    subscribe(script, link, "a", { bob: false, cy: false });
    script.said(link, { type: "presence_change", user: "cy", online: true });
    const [next, [{ id, ...request }]] = reconnect(script, link);
    assert.deepEqual(request, { type: "presence", subscribe: true, room: "a", members: true });
    script.said(next, { type: "presence", id, online: { bob: true, cy: true } });
    assert.deepEqual(script.done("tell").map(([, , change]) => change), [{ user: "bob", online: true }]);
  });

  it("is renewed when that to another room with the same member ends", () => {
    const script = scripted();
    const link = script.connect();
    for (const [room, online] of Object.entries({ a: { bob: true }, b: { bob: true }, c: { cy: true } })) subscribe(script, link, room, online);
    subscribe(script, link, "a", { bob: true }, false);
    assert.deepEqual(script.at(100).written().map(({ room }) => room), ["b"]);
  });
});

describe("a member", () => {
  it("reads the history after a reconnect, and gets live messages only behind it", () => {
    const { script, link } = member();
    script.said(link, inRoom(6));
    assert.deepEqual(offsets(script), [6]);
    const [next, [list]] = reconnect(script, link);
    script.said(next, inRoom(9));
    script.said(next, { type: "rooms", id: list.id, rooms: [listed("a", 9, 9)] });
    const [page] = script.at(script.now).written();
    assert.deepEqual([page.type, page.stream, page.since], ["history", "room:a", at(6)]);
    script.said(next, inRoom(10));
    script.said(next, inRoom(11));
    script.said(next, { type: "history", id: page.id, ...at(10), top: at(10), messages: [7, 9, 10].map((offset) => inRoom(offset)) });
    assert.deepEqual(offsets(script), [7, 9, 10, 11]);
  });

  it("asks for no history of a quiet room, and for the unread messages of a new one", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 5), listed("b", 3, 8)] });
    assert.deepEqual(script.at(script.now).written().map(({ stream, since }) => [stream, since]), [["room:b", at(3)]]);
  });

  it("with many rooms asks for their histories at a bounded rate", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: Array.from({ length: 500 }, (_, room) => listed(`r${room}`, 1, 2)) });
    const start = script.now;
    let asked = 0;
    for (; script.now < start + 1000; script.now += 1) {
      for (const { id } of script.at(script.now).written()) {
        asked += 1;
        script.said(next, { type: "history", id, ...at(2), top: at(2), messages: [] });
      }
    }
    assert.equal(asked, 80);
  });

  it("with many rooms first catches up on those whose live messages wait", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: Array.from({ length: 2000 }, (_, room) => listed(`r${room}`, 1, 2)) });
    script.said(next, { ...inRoom(3), stream: "room:r1999" });
    assert.equal(script.at(script.now).written()[0].stream, "room:r1999");
  });

  it("asks for no history while its buffer is full, and catches up once the program reads", () => {
    const { script, link } = member({ bufferMax: 2 });
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 8)] });
    const [page] = script.at(script.now).written();
    script.said(next, { type: "history", id: page.id, ...at(8), top: at(8), messages: [6, 7, 8].map((offset) => inRoom(offset)) });
    const items = script.done("message").map(([, item]) => item);
    script.said(next, inRoom(9));
    assert.deepEqual(script.at(script.now + 1000).written(), []);
    assert.ok(script.machine.deadline() > script.now);
    items.forEach(script.machine.taken);
    const last = script.at(script.now).located().link;
    script.welcome(last);
    script.said(last, inRoom(10));
    assert.deepEqual(script.at(script.now).written().at(-1).since, at(7));
  });

  it("takes neither the top of its first list nor a read position for what has arrived", () => {
    // The messages that arrive before the list and after it, the read position in the list, and where to resume.
    for (const [before, after, read, since] of [[[], [], 2, 5], [[], [], 7, 5], [[6], [], 2, 6], [[], [6], 7, 6]]) {
      const script = scripted({ catchUp: true });
      const link = script.connect();
      const [first] = script.at(0).written();
      for (const offset of before) script.said(link, inRoom(offset));
      script.said(link, { type: "rooms", id: first.id, rooms: [listed("a", read, 7, 5)] });
      for (const offset of after) script.said(link, inRoom(offset));
      const [next, [{ id }]] = reconnect(script, link);
      script.said(next, { type: "rooms", id, rooms: [listed("a", 7, 7)] });
      assert.deepEqual(script.at(script.now).written().map((page) => page.since), [at(since)]);
    }
  });

  it("gets the messages of a new room that a later list has overtaken, although the user has read them", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("b", 7, 7, 5)] });
    assert.deepEqual(script.at(script.now).written().map((page) => page.since), [at(5)]);
  });

  it("asks for the list again while its session does not listen in a room", () => {
    const script = scripted({ catchUp: true });
    const link = script.connect();
    script.said(link, { type: "rooms", id: script.at(0).written()[0].id, rooms: [{ ...listed("a", 7, 7), start: undefined }] });
    assert.deepEqual(script.at(100).written().map(({ type }) => type), ["rooms"]);
  });

  for (const order of [["join", "rooms"], ["rooms", "join"]]) {
    it(`that joins during a break gets what it has missed, if the reply to ${order[0]} is first`, () => {
      const { script, link } = member();
      script.closed(link, 1006);
      void script.machine.join("a");
      const [next, [join, list]] = reconnect(script, link);
      const replies = {
        join: { type: "receipt", id: join.id, status: "joined", ...at(8) },
        rooms: { type: "rooms", id: list.id, rooms: [listed("a", 1, 8)] },
      };
      for (const name of order) script.said(next, replies[name]);
      assert.deepEqual(script.machine.roomHanded("a"), at(5));
      const [page] = script.at(script.now).written();
      script.said(next, inRoom(9));
      const edit = { type: "changed", stream: "room:a", ...at(7), message: inRoom(5) };
      script.said(next, { type: "history", id: page.id, ...at(8), top: at(8), messages: [inRoom(6), edit, inRoom(8)] });
      assert.deepEqual([page.since, offsets(script)], [at(5), [6, 7, 8, 9]]);
    });
  }

  it("that joins from a position while it catches up gets the replay alone", () => {
    const { script, link } = member();
    const [next] = reconnect(script, link);
    void script.machine.join("a", at(3));
    script.said(next, inRoom(6));
    script.said(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(3) });
    for (const offset of [4, 5, 6]) script.said(next, inRoom(offset));
    assert.deepEqual(offsets(script), [4, 5, 6]);
  });

  it("that leaves before it could join again reads the history instead", () => {
    const { script, link } = member();
    void script.machine.join("a");
    script.said(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
    const [next, [join, list]] = reconnect(script, link);
    script.said(next, { type: "receipt", id: join.id, status: "failed", error: { code: "unreachable", retry: true } });
    script.said(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 8)] });
    void script.machine.leave("a");
    assert.deepEqual(script.at(script.now).written().map(({ type, since }) => [type, since]), [["leave", undefined], ["history", at(5)]]);
  });

  it("that leaves during the replay of its join reads the rest from the history", () => {
    const { script, link } = subscriber();
    const [next, [join, list]] = reconnect(script, link);
    script.said(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 7)] });
    script.said(next, { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] });
    void script.machine.leave("a");
    const request = script.at(script.now).written().at(-1);
    assert.deepEqual(request.since, at(5));
    // The node ends the replay, and goes on with the live messages.
    for (const offset of [6, 8]) script.said(next, inRoom(offset));
    script.said(next, pageFor(request, 7, [inRoom(6), inRoom(7)]));
    assert.deepEqual(offsets(script), [6, 7, 8]);
  });

  it("that leaves while a page is on its way does not take that page for the end of the room", () => {
    const { script, link } = member();
    const [next, [list]] = reconnect(script, link);
    script.said(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 6)] });
    const [early] = script.at(script.now).written();
    void script.machine.join("a");
    script.said(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(6) });
    script.said(next, { type: "error", room: "a", code: "unreachable", retry: true });
    script.said(next, inRoom(7));
    void script.machine.leave("a");
    script.said(next, pageFor(early, 6, [inRoom(6)]));
    const again = script.at(script.now + 100).written().at(-1);
    script.said(next, pageFor(again, 7, [inRoom(6), inRoom(7)]));
    assert.deepEqual(offsets(script), [6, 7]);
  });

  it("whose subscription is refused or ended for good reads the history instead", () => {
    for (const isEnded of [false, true]) {
      const { script, link } = subscriber();
      const [next, [join, list]] = reconnect(script, link);
      script.said(next, { type: "rooms", id: list.id, rooms: [listed("a", 1, 7)] });
      script.said(next, isEnded ? { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] } : refused(join));
      if (isEnded) script.said(next, { type: "error", room: "a", code: "not_allowed", retry: false });
      assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(5)]);
    }
  });

  it("that is removed while it catches up hears of the gap, and gets the messages that were held", () => {
    const { script, link } = member();
    const [next] = reconnect(script, link);
    script.said(next, inRoom(8));
    script.said(next, { type: "member", room: "a", user: "alice", member: false });
    assert.deepEqual(script.done().map(([, what]) => what.message?.offset ?? what), ["gap", 8, "member"]);
  });

  it("gets no change twice from two sessions that overlap, although the history is refused", () => {
    const { script, link } = member();
    for (const offset of [6, 7]) script.said(link, appended("room:a", at(offset)));
    const [next] = reconnect(script, link);
    script.said(next, appended("room:a", at(6)));
    script.said(next, refused(script.at(script.now).written()[0]));
    for (const offset of [7, 8]) script.said(next, appended("room:a", at(offset)));
    assert.deepEqual(offsets(script), [8]);
  });

  it("does not go back to the position of an overtaken message of an earlier epoch", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 6, 5)] });
    const top = at(8, "s");
    script.said(next, { ...pageFor(script.at(script.now).written()[0], 8, [inRoom(6), edited(top)]), ...top, top });
    for (const entry of [inRoom(6), edited(top)]) script.said(next, entry);
    const [last] = reconnect(script, next);
    script.said(last, inRoom(9));
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [top]);
  });

  it("keeps the position of a new room that a list of several pages has lacked", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 5)], next: "a" });
    script.said(next, { ...inRoom(3), stream: "room:b" });
    script.said(next, { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] });
    const [last, [list]] = reconnect(script, next);
    script.said(last, { type: "rooms", id: list.id, rooms: [listed("b", 9, 9)] });
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(3)]);
  });

  it("gets the whole replay of a join, also in a room that a backend has added the session to", () => {
    const { script, link } = member();
    const other = (offset) => ({ ...inRoom(offset), stream: "room:b" });
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, other(3));
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 5)] });
    void script.machine.join("b", at(1));
    script.said(next, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(1) });
    for (const offset of [2, 3]) script.said(next, other(offset));
    assert.deepEqual(offsets(script), [2, 3]);
  });

  it("keeps no position of another room that it has left", () => {
    const { script, link } = member();
    void script.machine.leave("b");
    script.said(link, { ...inRoom(3), stream: "room:b" });
    script.said(link, { type: "receipt", id: script.written()[0].id, status: "left" });
    script.closed(link, 1006);
    void script.machine.join("b");
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "receipt", id, status: "joined", ...at(90) });
    assert.deepEqual(script.machine.roomHanded("b"), at(90));
  });

  it("keeps its position when it gets other rights, also in a room that a list of several pages has lacked", () => {
    const { script, link } = member();
    const rights = added("a", 4);
    script.said(link, rights);
    assert.deepEqual(script.at(0).written(), []);
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [], next: "b" });
    script.said(next, { type: "rooms", id: script.at(script.now).written()[0].id, rooms: [] });
    script.said(next, rights);
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(5)]);
  });

  it("does not undo a page of the history by an overtaken change of an earlier epoch", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 6)] });
    const top = at(8, "s");
    script.said(next, { type: "history", id: script.at(script.now).written()[0].id, ...top, top, messages: [edited(top)] });
    for (const position of [at(7), top]) script.said(next, edited(position));
    assert.deepEqual(offsets(script), [8]);
  });

  it("hears of a gap if the history is incomplete or refused, and then gets the live messages", () => {
    for (const reply of [refused({}), { type: "history", ...at(7), top: at(7), messages: [], recovered: false }]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 7)] });
      const [page] = script.at(script.now).written();
      script.said(next, inRoom(8));
      script.said(next, { ...reply, id: page.id });
      assert.deepEqual(script.done().map(([, what]) => what.message?.offset ?? what), ["gap", 8]);
    }
  });

  it("gets the messages of other rooms once the list is there, also from a node that has no lists", () => {
    for (const reply of [{ type: "rooms", rooms: [] }, { type: "receipt", status: "failed", error: { code: "bad_request" } }]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      script.said(next, { ...inRoom(3), stream: "room:added-by-a-backend" });
      assert.deepEqual(offsets(script), []);
      script.said(next, { ...reply, id });
      assert.deepEqual(offsets(script), [3]);
    }
  });

  it("hears of a gap in another room if more of its messages have waited for the list than are held", () => {
    for (const [count, gaps] of [[256, 0], [257, 1]]) {
      const { script, link } = member();
      const [next, [{ id }]] = reconnect(script, link);
      for (let offset = 1; offset <= count; offset += 1) script.said(next, { ...inRoom(offset), stream: "room:other" });
      script.said(next, { type: "rooms", rooms: [], id });
      assert.equal(script.done("tell").filter(([, name]) => name === "gap").length, gaps);
    }
  });

  it("that has also joined takes the replay of its join, and not the live messages before it", () => {
    const { script, link } = member();
    void script.machine.join("a");
    script.said(link, { type: "receipt", id: script.written()[0].id, status: "joined", ...at(5) });
    const [next, [join]] = reconnect(script, link);
    script.said(next, inRoom(8));
    script.said(next, { type: "receipt", id: join.id, status: "joined", rooms: [{ room: "a", ...at(5) }] });
    for (const offset of [7, 8]) script.said(next, inRoom(offset));
    assert.deepEqual(offsets(script), [7, 8]);
    // A member goes on getting messages while and after it leaves.
    void script.machine.leave("a");
    const request = script.at(script.now).written().at(-1);
    script.said(next, inRoom(9));
    script.said(next, pageFor(request, 8));
    assert.deepEqual(offsets(script), [9]);
  });

  it("does not get back its own message without echo", () => {
    const { script, link } = member();
    void script.machine.request({ type: "send" }, { id: "m6", unechoedIn: "a" });
    const [next, written] = reconnect(script, link);
    script.said(next, { type: "rooms", id: written.at(-1).id, rooms: [listed("a", 6, 7)] });
    const [{ id }] = script.at(script.now).written();
    script.said(next, { type: "history", id, ...at(7), top: at(7), messages: [inRoom(6, "alice"), inRoom(7)] });
    assert.deepEqual(offsets(script), [7]);
  });

  it("learns the position of a room to which it is added, and forgets one from which it is removed", () => {
    const { script, link } = member();
    script.said(link, added("b", 4));
    script.said(link, { type: "member", room: "a", user: "alice", member: false });
    assert.deepEqual(script.done("tell").map(([, name, { room }]) => [name, room]), [["member", "b"], ["member", "a"]]);
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, { type: "rooms", id, rooms: ["a", "b"].map((room) => listed(room, 8, 9)) });
    assert.deepEqual(script.at(script.now + 100).written().map(({ stream, since }) => [stream, since.offset]), [["room:b", 4], ["room:a", 8]]);
  });

  it("keeps a room to which it is added while a list without it is on its way", () => {
    const { script, link } = member();
    const [next, [{ id }]] = reconnect(script, link);
    script.said(next, added("b", 4));
    script.said(next, { type: "rooms", id, rooms: [listed("a", 1, 5)] });
    const [last, [list]] = reconnect(script, next);
    script.said(last, { type: "rooms", id: list.id, rooms: [listed("b", 9, 9)] });
    assert.deepEqual(script.at(script.now).written().map(({ since }) => since), [at(4)]);
  });
});
