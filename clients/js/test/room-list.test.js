// Tests what the live room list requests and displays, against a model node with 200 rooms.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { textOf } from "../src/ai/chunks.js";
import { errorFromWire } from "../src/errors.js";
import { createModel } from "../src/live/model.js";
import { previewOf } from "../src/live/preview.js";
import { VERIFY_MS } from "../src/live/view.js";
import { handleRequest, Room } from "./support/model_node.js";

/** Returns alice's room list before its first reply. Each room has one unread message. */
function scripted() {
  let ticks = 0;
  const pending = [];
  const script = { now: 0, replyMs: 10, padding: "", rooms: [], isDown: () => false, compares: true };
  const request = (fields, done) => pending.push({ fields, done });
  const model = createModel({ now: () => script.now, date: () => script.now, random: () => 1, user: () => "alice", request });
  Object.assign(script, {
    model,
    names: () => model.snapshot().rooms.map(({ room }) => room),
    add(name) {
      const room = new Room(name, "alice", () => (ticks += 1));
      script.rooms.push(room);
      room.add("alice");
      return room;
    },
    /**
     * Delivers pending live frames, then responds to the next request if one is due within two
     * minutes. Returns that request's `only` rooms or its `limit`.
     */
    step(error) {
      for (const frame of script.rooms.flatMap(({ live }) => live.splice(0))) model.onFrame(frame);
      if (model.deadline() > script.now + 2 * VERIFY_MS && !pending.length) return undefined;
      if (!pending.length) script.now = Math.max(script.now, model.deadline());
      model.tick();
      const { fields, done } = pending.shift();
      const listed = script.rooms.filter((room) => !script.isMissing?.(room));
      const reply = handleRequest(listed, fields, { pageMax: 1000, isDown: script.isDown, compares: script.compares && !script.isMissing });
      if (script.isMissing) reply.partial = true;
      script.now += script.replyMs;
      done(error && errorFromWire(error), { ...reply, padding: script.padding.repeat(reply.rooms.length) });
      return fields.only?.join() ?? fields.limit;
    },
    /**
     * Responds to requests until there are none left, and returns what `step` returned for each.
     */
    settle() {
      const requests = [];
      for (let next; (next = script.step()); ) assert.ok(requests.push(next) < 100, "the client never stops sending requests");
      return requests;
    },
  });
  for (let number = 0; number < 200; number += 1) script.add(`r${number}`).send("bob");
  for (const room of script.rooms) room.connect();
  model.online();
  return script;
}

function live() {
  const script = scripted();
  script.settle();
  return script;
}

const summaryOf = ({ model }) => [model.snapshot().status, model.snapshot().rooms.length, model.snapshot().unread];

describe("the room list", () => {
  it("shows a small first page with the full total, and then loads the rest", () => {
    const script = scripted();
    assert.equal(script.step(), 25);
    assert.deepEqual([summaryOf(script), script.names()[0]], [["stale", 25, 200], "r199"]);
    assert.equal(script.model.list.isNonMember("r0"), false);
    assert.deepEqual(script.settle(), [100, 400]);
    assert.deepEqual(summaryOf(script), ["live", 200, 200]);
  });

  it("keeps its pages small on a slow link and applies live frames in the meantime", () => {
    const script = Object.assign(scripted(), { replyMs: 2_000, padding: "x".repeat(3_000) });
    script.step();
    script.rooms[198].send("bob");
    script.rooms[0].send("bob");
    assert.deepEqual([script.step(), script.step()], [25, "r0"]);
    assert.deepEqual(script.names().slice(0, 2), ["r0", "r198"]);
    script.settle();
    assert.deepEqual(summaryOf(script), ["live", 200, 202]);
  });

  it("grows small pages despite slow replies, and shrinks large ones", () => {
    const late = Object.assign(scripted(), { replyMs: 2_000 });
    const limits = late.settle();
    assert.deepEqual([limits.slice(0, 2), limits.length], [[25, 100], 3]);
    const large = Object.assign(scripted(), { padding: "x".repeat(3_000) });
    large.step();
    large.replyMs = 2_000;
    assert.deepEqual([large.step(), large.step()], [100, 50]);
  });

  it("fetches only the rooms that have changed", () => {
    const script = live();
    const [first, second] = script.rooms;
    for (const [change, requests] of [
      [() => [first, second, first].forEach((room) => room.send("bob")), ["r0,r1"]],
      [() => first.read("alice", first.stored.at(-1).now), []],
      [() => first.changeData(), []],
      [() => first.togglePermissions("alice"), ["r0"]],
      [() => first.dropLive(), ["r0"]],
      [() => (first.failOver(), first.send("bob")), ["r0"]],
      [() => second.remove("alice"), []],
      [() => second.add("alice"), ["r1"]],
    ]) {
      change();
      assert.deepEqual(script.settle(), requests, String(change));
      for (const room of [first, second]) {
        assert.deepEqual(script.model.list.get(room.name), room.members.size ? room.summary() : undefined);
      }
    }
  });

  it("sorts a new, empty chat by its creation time", () => {
    const script = live();
    script.add("new");
    script.rooms[7].send("bob");
    assert.deepEqual(script.settle(), ["new", "r7"]);
    assert.deepEqual(script.names().slice(0, 3), ["r7", "new", "r199"]);
  });

  it("looks up a joined non-member room only once, until the user becomes a member", () => {
    const script = live();
    for (const requests of [["lobby"], [], []]) {
      script.model.onFrame({ type: "message", stream: "room:lobby", epoch: "e", offset: 1, from: "bob", id: "m" });
      assert.deepEqual(script.settle(), requests);
    }
    script.add("lobby");
    assert.deepEqual([script.settle(), script.names()[0]], [["lobby"], "lobby"]);
  });

  it("retries only the failed request and the unavailable room", () => {
    const script = scripted();
    const error = { code: "unreachable", retry: true };
    assert.deepEqual([script.step(), script.step(error), ...script.settle()], [25, 100, 100, 400]);
    script.isDown = ({ name }) => name === "r3";
    script.rooms[3].dropLive();
    const start = script.now;
    for (let count = 0; count < 10; count += 1) assert.equal(script.step(), "r3");
    assert.ok(script.now - start > 20_000);
    assert.deepEqual([summaryOf(script), script.model.snapshot().unavailable], [["live", 200, 200], ["r3"]]);
    script.isDown = () => false;
    assert.deepEqual([script.settle(), script.model.snapshot().unavailable], [["r3"], []]);
  });

  it("keeps the rooms that a partial list lacks, and starts over with a backoff", () => {
    const script = live();
    script.model.offline();
    script.rooms[5].remove("alice");
    for (const room of script.rooms) room.connect();
    script.isMissing = ({ name }) => name !== "r1";
    script.model.online();
    const start = script.now;
    for (let count = 0; count < 10; count += 1) assert.equal(script.step(), 25);
    assert.ok(script.now - start > 20_000);
    assert.deepEqual(summaryOf(script), ["stale", 200, 200]);
    script.isMissing = undefined;
    assert.deepEqual([script.settle(), summaryOf(script)], [[25, 100, 400, "r5"], ["live", 199, 199]]);
  });

  it("waits between neither its pages nor the rooms that it refetches after a reconnect", () => {
    const script = scripted();
    assert.equal(script.settle().length * script.replyMs, script.now);
    script.model.offline();
    for (const room of script.rooms) [room.send("bob"), room.connect()];
    script.model.online();
    const start = script.now;
    assert.deepEqual([script.settle().length, script.now - start], [3, 3 * script.replyMs]);
    assert.deepEqual(summaryOf(script), ["live", 200, 400]);
  });

  it("fetches only the rooms that have changed while it was offline", () => {
    const script = live();
    const [sent, read, left, renamed, moved, reverted] = script.rooms;
    reverted.changePrefs("none");
    script.settle();
    script.model.offline();
    sent.send("bob");
    read.read("alice", read.stored.at(-1).now);
    left.remove("alice");
    renamed.changeData();
    moved.failOver();
    reverted.changePrefs("all");
    script.add("new");
    for (const room of script.rooms) room.connect();
    script.model.online();
    assert.deepEqual([script.step(), summaryOf(script)], [25, ["stale", 200, 199]]);
    assert.deepEqual(script.settle().map((only) => only.split(",").sort()), [["new", "r0", "r1", "r2", "r3", "r5"]]);
    assert.deepEqual(summaryOf(script), ["live", 200, 199]);
    // A room that was not fetched again applies frames as before.
    script.rooms[9].send("bob");
    for (const frame of script.rooms[9].live.splice(0)) script.model.onFrame(frame);
    assert.deepEqual([script.names()[0], script.model.snapshot().unread], ["r9", 200]);
  });

  it("keeps its rows if a reconnect reads all pages, and drops the rooms that the user has left", () => {
    const script = Object.assign(live(), { compares: false });
    script.model.offline();
    script.rooms[5].remove("alice");
    for (const room of script.rooms) room.connect();
    script.model.online();
    script.step();
    assert.deepEqual(summaryOf(script), ["stale", 200, 200]);
    assert.deepEqual([script.settle(), summaryOf(script)], [[100, 400, "r5"], ["live", 199, 199]]);
  });

  it("keeps only a preview of a long or open message", () => {
    const { model, rooms: [long, open] } = live();
    long.send("bob", { body: "x".repeat(60_000) });
    open.send("bob", { open: true });
    for (let count = 0; count < 1000; count += 1) open.change(open.stored.at(-1), "append");
    for (const room of [long, open]) {
      room.live.forEach(model.onFrame);
      const { body, truncated } = model.list.get(room.name).last;
      assert.deepEqual([body, truncated], [room.stored.at(-1).now.body.slice(0, 510), true]);
    }
  });
});

it("a preview is at most 512 bytes and preserves the body's shape and the start of its text", () => {
  const text = 'Hé "you" 😀\n'.repeat(100);
  const noise = { type: "reasoning-delta", id: "r", text: "hm".repeat(1000) };
  for (const body of [
    text,
    { text, attachment: "a".repeat(1000) },
    { attachment: "a".repeat(1000), text },
    [noise, { text, type: "text" }],
    { metadata: noise, parts: [noise, { type: "text", text }] },
    [noise, { type: "text-start", id: "t", providerMetadata: noise }, { text, type: "text-delta", id: "t" }],
  ]) {
    const preview = previewOf({ body });
    const shown = preview.body.text ?? textOf(preview.body);
    assert.ok(preview.truncated && Buffer.byteLength(JSON.stringify(preview.body)) <= 512);
    assert.equal(preview.body.constructor, body.constructor);
    assert.ok(shown.length > 200 && shown.isWellFormed() && text.startsWith(shown), shown);
  }
  for (const body of [Array(500).fill(1), Array(500).fill(null), { ["k".repeat(600)]: 1 }, [[[text]]]]) {
    assert.ok(Buffer.byteLength(JSON.stringify(previewOf({ body }).body)) <= 512);
  }
  const short = { body: "x".repeat(510) };
  assert.equal(previewOf(short), short);
});

it("a preview skips the steps that were reset, and prefers `parts` to `text`", () => {
  const filler = "x".repeat(2000);
  const text = (text) => ({ type: "text", text });
  const [start, reset] = [{ type: "start-step" }, { type: "reset-step" }];
  for (const [body, expected] of [
    [[text("Kept"), start, text(filler), reset, text("Again")], [text("Kept\n\nAgain")]],
    [[text("A"), start, { type: "text-delta", text: filler }, reset], [text("A")]],
    [{ text: "", parts: [start, text(filler), reset, text("Again")] }, { parts: [text("Again")] }],
    [{ file: filler, text: "Hi", parts: [text("Part")] }, { parts: [text("Part")] }],
    [{ file: filler, text: "Hi", parts: [start] }, { text: "Hi" }],
    [{ file: filler, text: "" }, { file: filler.slice(0, 501) }],
  ]) {
    assert.deepEqual(previewOf({ body }).body, expected);
  }
});
