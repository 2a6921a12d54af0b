// Reads a response from the room, for a page that has no HTTP response to read it from.

import { ChunkReader } from "./chunks.js";
import { decisionOf } from "./tools.js";
import { keyOf, originOfTurn } from "./turns.js";

/** @import { UIMessageChunk } from "ai" */
/** @import { Room } from "../react/session.js" */
/** @import { Turn } from "./turns.js" */

/** With this error, `useChat` becomes `ready`, reports `isAbort` and sends nothing by itself. */
export const stopped = () => new DOMException("The response was stopped.", "AbortError");
export const timedOut = () => new Error("The response timed out.");

/**
 * Yields a turn's chunks from its beginning until its open response ends. It reads the latest
 * snapshot and keeps no queue, so a slow page just gets longer deltas.
 * @param {Room} room
 * @param {Turn} turn
 * @param {AbortSignal} signal must be aborted eventually, to end the subscription
 * @returns {AsyncGenerator<UIMessageChunk>}
 */
export async function* follow(room, turn, signal) {
  let wake = () => {};
  signal.throwIfAborted();
  const unsubscribe = room.subscribe(() => wake());
  signal.addEventListener("abort", () => {
    unsubscribe();
    wake();
  });
  /** @type {Map<string, any>} */
  const calls = new Map();
  /** @param {UIMessageChunk} chunk @returns {UIMessageChunk} */
  const adapt = (chunk) => {
    if (chunk.type === "start") return { ...chunk, messageId: turn.id };
    if (chunk.type === "tool-approval-request") {
      const approval = { id: chunk.approvalId };
      calls.set(chunk.toolCallId, { ...chunk, state: "approval-requested", approval });
    } else if (chunk.type.startsWith("tool-output")) {
      calls.delete(/** @type {any} */ (chunk).toolCallId);
    }
    if (chunk.type !== "tool-input-available") return chunk;
    calls.set(chunk.toolCallId, chunk);
    // Otherwise `onToolCall` would run the tool on every device. `useChat` has no other switch.
    return { ...chunk, providerExecuted: true };
  };

  yield { type: "start", messageId: turn.id };
  for (const { stored, decisions = [] } of turn.segments) {
    for (const decided of decisions) {
      const call = calls.get(decided?.toolCallId);
      const chunk = call && decisionOf(call, decided);
      if (chunk) yield adapt(chunk);
    }
    if (stored === turn.last) break;
    const chunks = new ChunkReader().read(stored.body);
    for (const chunk of chunks) if (chunk.type !== "error") yield adapt(chunk);
  }

  const reader = new ChunkReader();
  const key = keyOf(turn.last);
  while (!signal.aborted) {
    const changed = new Promise((resolve) => (wake = () => resolve(undefined)));
    const { messages, status, error } = room.snapshot();
    const last = messages.findLast((message) => keyOf(message) === key);
    if (!last) throw new Error("The response is no longer available.");
    // The response has been deleted.
    if (!Array.isArray(last.body)) break;
    for (const chunk of reader.read(last.body)) yield adapt(chunk);
    if (last.state === "timed_out") throw timedOut();
    if (last.state !== "open") {
      if (originOfTurn({ ...turn, last }).state) break;
      return;
    }
    if (status === "failed") throw error;
    await changed;
  }
  throw stopped();
}
