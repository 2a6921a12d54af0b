// The rules of "Merging the room with your messages" in docs/reference/ai-sdk.md.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { OMITTED, OMITTED_OUTPUT } from "../src/ai/fit.js";
import { isDeleted, merge } from "../src/ai/merge.js";

const words = (list) => list.split(" ").filter(Boolean);
const text = (text, state) => ({ type: "text", text, ...(state && { state }) });
/** IDs that begin with `a` are responses, and those that begin with `s` are from another user. */
const message = (id, parts = []) => ({ id, role: id[0] === "a" ? "assistant" : "user", parts });
const entry = (message, more) => ({ message, isOwn: message.id[0] !== "s", status: "new", ...more });
const update = (entries, { dropped = "", follows = false, isFirst = false }) =>
  ({ entries, dropped: new Set(words(dropped)), follows, isFirst });

describe("the order of messages", () => {
  // `room` is a branch whose first turn has the parent `root`. `seen` lists the turns of the
  // previous merge.
  const [isFirst, follows] = [true, true];
  const cases = {
    "an empty page gets the room's turns": { page: "", room: "u1 a1", isFirst, result: "u1 a1" },
    "messages that the room lacks stay": {
      ...{ page: "u1 a1 u2", room: "u2 a2", root: "a1", isFirst },
      result: "u1 a1 u2 a2",
    },
    "a turn without a parent follows the app's history": {
      ...{ page: "u1 a1", room: "u2", isFirst },
      result: "u1 a1 u2",
    },
    "older turns go before the first turn that the page has": {
      ...{ page: "a0 u2 a2", room: "u1 a1 u2 a2", seen: "u2 a2" },
      result: "a0 u1 a1 u2 a2",
    },
    "a turn between two others follows the earlier one": {
      ...{ page: "u1 a0 u2", room: "u1 s1 u2", seen: "u1 u2" },
      result: "u1 s1 a0 u2",
    },
    "a turn follows its parent even if only the app has that": {
      ...{ page: "a0 u0 u1", room: "s1 u1", root: "a0", seen: "u1" },
      result: "a0 s1 u0 u1",
    },
    "a branch that the app has left is not added": {
      ...{ page: "u1 a2", room: "u1 a1 u2 a3", isFirst },
      result: "u1 a2",
    },
    "another user's turn is added even on such a branch": {
      ...{ page: "u1 a2", room: "u1 a1 s1", isFirst },
      result: "u1 a2 s1",
    },
    "another user's turn does not replace an unsent message": {
      ...{ page: "u1 u2", room: "u1 s1", seen: "u1", follows },
      result: "u1 u2 s1",
    },
    "a response that the room has placed after another user's turn is added there": {
      ...{ page: "u1 s1", room: "u1 s1 a1", parents: { a1: "u1" }, seen: "u1 s1", follows },
      result: "u1 s1 a1",
    },
    "a turn that the app has removed stays away": {
      ...{ page: "u1", room: "u1 a1", seen: "u1 a1" },
      result: "u1",
    },
    "so does the response to it": {
      ...{ page: "u1 a1", room: "u1 a1 u2 a2", seen: "u1 a1 u2" },
      result: "u1 a1",
    },
    "it returns when another device continues from it": {
      ...{ page: "u1", room: "u1 a1 u2", seen: "u1 a1", follows },
      result: "u1 a1 u2",
    },
    "another device's regeneration replaces the rest of the page": {
      ...{ page: "u1 a1 u2", room: "u1 a2", seen: "u1", follows },
      result: "u1 a2",
    },
    "another device's edit of the first message replaces the page": {
      ...{ page: "u1 a1", room: "u2", follows },
      result: "u2",
    },
    "but not when the room first loads": {
      ...{ page: "u1 a1", room: "u2", isFirst, follows },
      result: "u1 a1 u2",
    },
    "nor if the turn's parent is not loaded": {
      ...{ page: "u1 a1", room: "u2", root: "a0", follows },
      result: "u1 a1 u2",
    },
    "following keeps the app's messages inside the branch": {
      ...{ page: "u1 a0 u2", room: "u1 a1 u2 a2", seen: "u1 u2", follows },
      result: "u1 a1 a0 u2 a2",
    },
    "dropped messages are removed": {
      ...{ page: "u1 a1 u2", room: "u1 u2", seen: "u1 u2", dropped: "a1" },
      result: "u1 u2",
    },
  };
  for (const [name, { page, room, result, ...options }] of Object.entries(cases)) {
    test(name, () => {
      const { root = null, parents = {}, seen = "" } = options;
      const entries = words(room).map((id, index, ids) => {
        const status = words(seen).includes(id) ? "same" : "new";
        return entry(message(id), { parentId: parents[id] ?? ids[index - 1] ?? root, status });
      });
      const messages = Object.freeze(words(page).map((id) => message(id)));
      assert.deepEqual(merge(messages, update(entries, options)).map(({ id }) => id), words(result));
    });
  }
});

describe("a message that both sides have", () => {
  const [mine, theirs, longer] = [[text("page")], [text("room")], [text("room"), text("more")]];
  const call = (state, more) => [{ type: "tool-pay", toolCallId: "c", state, ...more }];
  const file = (url) => ({ type: "file", mediaType: "image/png", url });
  const asking = call("approval-requested", { approval: { id: "p" } });
  const approved = call("approval-responded", { approval: { id: "p", approved: true } });
  const paid = call("output-available", { output: "paid" });
  const followed = call("input-available", { providerExecuted: true });
  const omitted = call("output-error", { errorText: OMITTED_OUTPUT });
  const [hel, hello] = [[text("Hel", "streaming")], [text("Hello", "streaming")]];
  const [first, changed] = [{ isFirst: true }, { status: "changed" }];
  // Each case has the ID, the page's parts, the room's parts, the circumstances and the winner.
  const cases = {
    "is kept when the room first loads": ["a1", mine, theirs, first, "page"],
    "unless the room has more parts": ["a1", mine, longer, first, "room"],
    "or a response is in progress": ["u1", mine, theirs, { ...first, follows: true }, "room"],
    "is replaced by a turn that arrives later": ["u1", mine, theirs, {}, "room"],
    "keeps the app's changes": ["u1", mine, theirs, { status: "same", follows: true }, "page"],
    "until the room changes it": ["u1", longer, theirs, changed, "room"],
    "can be edited by its author": ["s1", mine, theirs, changed, "room"],
    "can be another user's response": ["a1", mine, theirs, { isOwn: false }, "room"],
    "keeps parts that the room has not received": ["a1", longer, theirs, changed, "page"],
    "keeps text that the room has not received": ["a1", hello, hel, changed, "page"],
    "gets text that the page has not received": ["a1", hel, hello, changed, "room"],
    "keeps a part that is too large for the room": ["u1", mine, [text(OMITTED)], {}, "page"],
    "keeps a part that the room does not store": ["u1", [...mine, file("gs://b/f")], mine, {}, "page"],
    "keeps it when the page regenerates": ["u1", longer, theirs, { status: "resent" }, "page"],
    "loses a part that an edit has removed": ["u1", longer, theirs, { follows: true }, "room"],
    "keeps a file that has been uploaded": ["a1", [file("data:,")], [file("/1")], {}, "page"],
    "keeps the last version of a large part": ["a1", mine, [...theirs, text(OMITTED)], {}, "page"],
    "gets a placeholder for a result that it lacks": ["a1", asking, omitted, changed, "room"],
    "keeps an output that is too large for the room": ["a1", paid, omitted, {}, "page"],
    "keeps an approval that has not been sent": ["a1", approved, asking, changed, "page"],
    "gets the result of that approval": ["a1", approved, paid, changed, "room"],
    "loses the mark of a followed call": ["a1", followed, call("input-available"), {}, "room"],
  };
  for (const [name, [id, page, room, options, winner]] of Object.entries(cases)) {
    test(name, () => {
      const merged = merge([message(id, page)], update([entry(message(id, room), options)], options));
      assert.deepEqual(JSON.parse(JSON.stringify(merged)), [message(id, { page, room }[winner])]);
    });
  }
});

describe("a message that no longer yields a turn", () => {
  // Each word is an epoch and an offset. The message was `x2`.
  const stored = (id) => ({ from: "alice", id, epoch: id[0], offset: Number(id.slice(1)) });
  const cases = {
    "is deleted if it has left a tombstone": ["x2", true],
    "is deleted if it has left a gap": ["x1 x3", true],
    "is kept if the room is empty": ["", false],
    "is kept if it has expired or been evicted": ["x3 x4", false],
    "is kept if the room has started over": ["y1 y2 y3", false],
    "is kept if the room has been rolled back": ["x1 y2 y3", false],
  };
  for (const [name, [loaded, expected]] of Object.entries(cases)) {
    test(name, () => assert.equal(isDeleted(stored("x2"), words(loaded).map(stored)), expected));
  }
});

describe("a long chat", () => {
  const COUNT = 1000;
  /** Asserts that `work` reads the messages' IDs only a few times each. */
  function assertLinear(work) {
    let reads = 0;
    const counted = (id) => Object.defineProperty(message(id), "id", { get: () => ((reads += 1), id) });
    const all = Array.from({ length: COUNT }, (_, index) => counted(`u${index}`));
    const entries = (status) => all.map((it, index) => entry(it, { parentId: index ? `u${index - 1}` : null, status }));
    assert.equal(work(all, entries).length, COUNT);
    assert.ok(reads <= 20 * COUNT, `${reads} reads`);
  }

  test("loads in linear time", () => assertLinear((_, entries) => merge([], update(entries("new"), { isFirst: true }))));
  test("updates in linear time", () => assertLinear((all, entries) => merge(all, update(entries("same"), {}))));
});
