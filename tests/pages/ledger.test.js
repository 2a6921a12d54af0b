// The statistics of the demo page's traffic, which must show lost messages.

import assert from "node:assert/strict";
import { it } from "node:test";

import { ChatAccount, Ledger, LOST_MS } from "../../src/cli/demo/page/ledger.js";

const always = () => 0;

/** Returns a ledger with `count` accepted messages, sent at time 0. @param {number} count */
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
  const { sent, received, twice, disordered, longestMs } = ledger;
  assert.deepEqual([sent, received, twice, disordered, longestMs], [3, 3, 0, 0, 7]);
  assert.equal(ledger.underWay(), 0);
  assert.equal(ledger.lost(LOST_MS * 9, always), 0);
});

it("an overtaken message is lost until it arrives, and then out of order", () => {
  const ledger = accepted(3);
  ledger.receive(0, 1);
  ledger.receive(2, 1);
  assert.equal(ledger.lost(1, always), 1);
  ledger.receive(1, 1);
  assert.equal(ledger.lost(1, always), 0);
  assert.equal(ledger.disordered, 1);
});

it("the last message is lost after a timeout that excludes the reader's absence", () => {
  const ledger = accepted(1);
  assert.equal(ledger.lost(LOST_MS + 1, () => Infinity), 0);
  assert.equal(ledger.lost(LOST_MS + 1, () => 2), 0);
  assert.equal(ledger.lost(LOST_MS + 3, () => 2), 1);
  assert.equal(ledger.underWay(), 1);
});

it("repeats are counted, even of old messages", () => {
  const ledger = accepted(2);
  ledger.receive(0, 1);
  ledger.receive(0, 1);
  ledger.receive(1, 1);
  ledger.receive(1, 1);
  assert.deepEqual([ledger.received, ledger.twice], [2, 2]);
});

it("a refused message is neither lost nor on its way", () => {
  const ledger = new Ledger();
  ledger.send("a b", 0);
  ledger.send("a b", 0);
  ledger.settle(0, "refused");
  ledger.settle(1, "accepted");
  ledger.receive(1, 1);
  assert.deepEqual([ledger.refused, ledger.underWay(), ledger.lost(LOST_MS * 9, always)], [1, 0, 0]);
});

it("a chat's message is expected by its id, until its reader's client ends", () => {
  const ledger = new Ledger();
  const account = new ChatAccount(ledger);
  const numbers = ["a", "b", "c"].map((id) => account.expect(id, "a b room", 0));
  for (const number of numbers.slice(0, 2)) ledger.settle(number, "accepted");
  for (const id of ["b", "b", "of another page"]) account.message({ id }, 1);
  assert.deepEqual([ledger.sent, ledger.received, ledger.twice, ledger.lost(1, always)], [3, 1, 1, 1]);
  account.close();
  ledger.settle(numbers[2], "accepted");
  assert.deepEqual([ledger.sent, ledger.received, ledger.underWay()], [1, 1, 0]);
});

it("a growing text that lacks a word or has one twice is counted", () => {
  for (const [words, expected] of [[["b ", "c "], [0, 0]], [[], [0, 0]], [["c "], [1, 0]], [["b ", "b ", "c "], [0, 1]]]) {
    const ledger = new Ledger();
    const account = new ChatAccount(ledger);
    account.message({ id: "m", body: "a ", state: "open" }, 0);
    for (const text of words) account.appended({ target: "m", text });
    account.changed({ message: { id: "m", body: "a b c d" } });
    assert.deepEqual([ledger.holes, ledger.twice], expected);
  }
});
