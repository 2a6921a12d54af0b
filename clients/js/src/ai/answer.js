// Reads one answer from an open room, as the chunks that `useChat` expects of a response.

import { ChunkReader } from "./chunks.js";
import { originOfTurn, turnsOf } from "./turns.js";

/** @import { UIMessageChunk } from "ai" */
/** @import { Room } from "../react/session.js" */

/** How long an answer that the backend has opened may take to reach this page. If it comes later, it is resumed. */
const ARRIVAL_MS = 30_000;

/** With this error `useChat` becomes `ready`, reports `isAbort`, and sends nothing automatically. */
export const stopped = () => new DOMException("The response was stopped.", "AbortError");

/**
 * Yields the chunks of an answer until it ends. It reads the latest snapshot, and keeps no queue: a slow page gets
 * longer deltas. Without `requestId` it replays the whole turn, otherwise only the stored message `id`.
 * The caller must abort `signal` when it is done, which ends the subscription.
 * @param {Room} room
 * @param {{assistant: string, id: string, requestId?: string, signal: AbortSignal}} options
 * @returns {AsyncGenerator<UIMessageChunk>}
 */
export async function* readAnswer(room, { assistant, id, requestId, signal }) {
  const reader = new ChunkReader();
  let [hasBegun, isLate, wake] = [false, false, () => {}];
  signal.throwIfAborted();
  const unsubscribe = room.subscribe(() => wake());
  const timer = setTimeout(() => {
    isLate = true;
    wake();
  }, ARRIVAL_MS);
  signal.addEventListener("abort", () => {
    unsubscribe();
    clearTimeout(timer);
    wake();
  });

  while (!signal.aborted) {
    const changed = new Promise((resolve) => (wake = () => resolve(undefined)));
    const { messages, status, error } = room.snapshot();
    const message = messages.find((message) => message.from === assistant && message.id === id);
    const turn = message && turnsOf(messages, { assistant }).find(({ stored }) => stored.includes(message));
    if (message && turn?.header) {
      const isOwn = message.body[0].requestId === requestId;
      const chunks = reader.read(message.body);
      if (!hasBegun) {
        hasBegun = true;
        const ringpost = { ...originOfTurn(turn), id, state: "open" };
        yield { type: "start", messageId: turn.id, messageMetadata: { ringpost } };
        const earlier = requestId ? [] : turn.stored.slice(0, turn.stored.indexOf(message));
        chunks.unshift(...earlier.flatMap(({ body }) => new ChunkReader().read(body)));
      }
      yield* isOwn ? chunks : chunks.map(forOnlooker);
      if (message.state === "timed_out") throw new Error("The response timed out.");
      if (message.state !== "open") {
        if (message.state || originOfTurn(turn).state === "cancelled") break;
        return;
      }
    } else if (hasBegun || message) {
      // It is deleted or replaced, or the user is no member any more.
      break;
    } else if (isLate) {
      throw new Error("The response was not received.", { cause: error });
    }
    if (status === "failed") throw error;
    await changed;
  }
  throw stopped();
}

/**
 * Keeps `useChat` from calling `onToolCall`, which would run the tool on each device, and again after each reload. It
 * has no other switch for that. The mark goes when the answer ends.
 * @param {UIMessageChunk} chunk
 */
const forOnlooker = (chunk) => (chunk.type === "tool-input-available" ? { ...chunk, providerExecuted: true } : chunk);
