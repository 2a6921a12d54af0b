// Clients that record their events, and a traffic generator.

import assert from "node:assert/strict";

import { connect } from "../../src/index.js";
import { WebSocket } from "./platform.js";
import { within } from "./wait.js";

/** Creates a client that records its events. */
export function listen(options) {
  const client = connect({ WebSocket, backoffFirstMs: 200, ...options });
  const recorded = { messages: [], states: [], events: [], errors: [] };
  client.on("message", (message) => recorded.messages.push(message));
  client.on("state", (state) => recorded.states.push(state));
  client.on("error", (error) => recorded.errors.push(error));
  for (const name of ["delivered", "joined", "left", "presence_change", "gap", "not_rejoined", "redirect", "closed"]) {
    client.on(name, (detail) => recorded.events.push([name, detail]));
  }
  return Object.assign(client, { recorded });
}

/** Returns the bodies of the messages received on `stream`. */
export const bodies = (client, stream = "inbox") =>
  client.recorded.messages.filter((message) => message.stream === stream).map(({ body }) => body);

/** Returns the integers from 0 to `count - 1`. */
export const numbers = (count) => Array.from({ length: count }, (_, number) => number);

/**
 * Sends consecutive numbers at a steady rate, with at most 500 receipts outstanding. Runs until
 * `stop` is called or the client closes, so a failed test does not leave it running.
 */
export function traffic(from, to) {
  const receipts = [];
  let outstanding = 0;
  let isRunning = true;
  const running = (async () => {
    while (isRunning && from.state !== "closed") {
      if (outstanding < 500) {
        outstanding += 1;
        const receipt = from.send(to, receipts.length).catch((error) => ({ status: "failed", error }));
        receipts.push(receipt.finally(() => (outstanding -= 1)));
      }
      await new Promise((resolve) => setTimeout(resolve, 2));
    }
  })();
  return {
    sent: () => receipts.length,
    /**
     * Waits for all receipts and returns the number of messages sent. Fails unless all were
     * accepted.
     */
    async stop() {
      isRunning = false;
      await running;
      const outcomes = await within("all receipts", Promise.all(receipts));
      assert.deepEqual(outcomes.filter(({ status }) => status !== "accepted"), []);
      return outcomes.length;
    },
  };
}
