// Unit tests for the demo page's delivery counters, which must not hide lost messages.

import assert from "node:assert/strict";
import { it } from "node:test";

import { ChatTracker, Ledger, LOST_MS } from "../../src/cli/serve/demo/page/ledger.js";

const alwaysConnected = () => 0;

/**
 * Returns a ledger with `count` accepted messages, sent at time 0.
 * @param {number} count
 */
function accepted(count) {
  const ledger = new Ledger();
  for (let number = 0; number < count; number += 1) {
    assert.equal(ledger.send("a b", 0), number);
    ledger.settle(number, "accepted");
  }
  return ledger;
}

it("messages that arrive once and in order are only counted as received", () => {
  const ledger = accepted(3);
  for (const number of [0, 1, 2]) ledger.receive(number, 5 + number);
  const { sent, received, duplicated, reordered, longestMs } = ledger;
  assert.deepEqual([sent, received, duplicated, reordered, longestMs], [3, 3, 0, 0, 7]);
  assert.equal(ledger.pending(), 0);
  assert.equal(ledger.lost(LOST_MS * 9, alwaysConnected), 0);
});

it("an overtaken message is lost until it arrives, and then out of order", () => {
  const ledger = accepted(3);
  ledger.receive(0, 1);
  ledger.receive(2, 1);
  assert.equal(ledger.lost(1, alwaysConnected), 1);
  ledger.receive(1, 1);
  assert.equal(ledger.lost(1, alwaysConnected), 0);
  assert.equal(ledger.reordered, 1);
});

it("the last message is lost after a timeout that excludes time spent disconnected", () => {
  const ledger = accepted(1);
  assert.equal(ledger.lost(LOST_MS + 1, () => Infinity), 0);
  assert.equal(ledger.lost(LOST_MS + 1, () => 2), 0);
  assert.equal(ledger.lost(LOST_MS + 3, () => 2), 1);
  assert.equal(ledger.pending(), 1);
});

it("duplicates are counted, even for old messages", () => {
  const ledger = accepted(2);
  ledger.receive(0, 1);
  ledger.receive(0, 1);
  ledger.receive(1, 1);
  ledger.receive(1, 1);
  assert.deepEqual([ledger.received, ledger.duplicated], [2, 2]);
});

it("a rejected message is neither lost nor pending", () => {
  const ledger = new Ledger();
  ledger.send("a b", 0);
  ledger.send("a b", 0);
  ledger.settle(0, "rejected");
  ledger.settle(1, "accepted");
  ledger.receive(1, 1);
  assert.deepEqual([ledger.rejected, ledger.pending(), ledger.lost(LOST_MS * 9, alwaysConnected)], [1, 0, 0]);
});

it("a chat message is tracked by ID until the recipient's client closes", () => {
  const ledger = new Ledger();
  const tracker = new ChatTracker(ledger);
  const numbers = ["a", "b", "c"].map((id) => tracker.expect(id, "a b room", 0));
  for (const number of numbers.slice(0, 2)) ledger.settle(number, "accepted");
  for (const id of ["b", "b", "of another page"]) tracker.message({ id }, 1);
  assert.deepEqual([ledger.sent, ledger.received, ledger.duplicated, ledger.lost(1, alwaysConnected)], [3, 1, 1, 1]);
  tracker.close();
  ledger.settle(numbers[2], "accepted");
  assert.deepEqual([ledger.sent, ledger.received, ledger.pending()], [1, 1, 0]);
});

it("missing and duplicated words in a streaming response are counted", () => {
  for (const [words, expected] of [[["b ", "c "], [0, 0]], [[], [0, 0]], [["c "], [1, 0]], [["b ", "b ", "c "], [0, 1]]]) {
    const ledger = new Ledger();
    const tracker = new ChatTracker(ledger);
    tracker.message({ id: "m", body: "a ", state: "open" }, 0);
    for (const text of words) tracker.appended({ target: "m", text });
    tracker.changed({ message: { id: "m", body: "a b c d" } });
    assert.deepEqual([ledger.gaps, ledger.duplicated], expected);
  }
});
