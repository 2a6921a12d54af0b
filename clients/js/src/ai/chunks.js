// Stores the AI SDK's chunks as the parts of a message, and reads them back.
// docs/reference/ai-sdk.md has the format.

/** @import { UIMessageChunk } from "ai" */
/** @import { Part } from "../../index.d.ts" */

/** The field that has the text of a delta. It is stored as `text`, which a node can extend. */
const DELTA_FIELDS = new Map([
  ["text-delta", "delta"],
  ["reasoning-delta", "delta"],
  ["tool-input-delta", "inputTextDelta"],
]);
/** A part must fit into one append, but its `text` need not. So a chunk with more characters is stored as text. */
const CHUNK_LENGTH_MAX = 8192;
/** Each change between interleaved deltas costs a part of 50 bytes or more. So they are sorted over this time. */
const INTERLEAVE_MS = 250;

/** Marks a message ID that `relay` has added. Without it, an empty response leaves no message. */
export const ADDED_ID = "ringpost-";

/**
 * Returns whether a chunk makes `useChat` show or update its message.
 * @param {Part} chunk
 */
export function isShown({ type, transient, messageId, messageMetadata }) {
  if (type === "start" && messageId && !messageId.startsWith(ADDED_ID)) return true;
  if (["start", "finish", "message-metadata"].includes(type)) return messageMetadata != null;
  return !transient && !["start-step", "finish-step", "error", "abort"].includes(type);
}

/**
 * Returns whether a chunk is null, or a delta whose text is. Models send those routinely, but the
 * AI SDK rejects them.
 * @param {Part | null | undefined} chunk
 */
export function isNullDelta(chunk) {
  const field = chunk && DELTA_FIELDS.get(chunk.type);
  return (field ? chunk[field] : chunk) == null;
}

/**
 * Turns chunks into what `pipe` takes: a part, or text that extends the last part.
 * @param {AsyncIterable<Part>} chunks
 * @returns {AsyncGenerator<Part | string>}
 */
export async function* toParts(chunks) {
  /** The last part without its text, as JSON, if it is a delta. */
  let lastHead = "";
  let lastKey = "";
  /** Deltas that wait, by the text, reasoning or tool call they belong to. @type {Map<string, Part>} */
  const held = new Map();
  let flushedAt = 0;

  function* flush() {
    for (const [key, { head, text }] of held) {
      yield head === lastHead ? text : { ...JSON.parse(head), text };
      [lastHead, lastKey] = [head, key];
    }
    held.clear();
    flushedAt = performance.now();
  }

  for await (const chunk of chunks) {
    const field = DELTA_FIELDS.get(chunk.type);
    if (!field) {
      yield* flush();
      lastHead = "";
      const text = JSON.stringify(chunk);
      yield text.length > CHUNK_LENGTH_MAX ? { type: "ringpost-json", length: text.length, text } : chunk;
      continue;
    }
    const { [field]: text, ...rest } = chunk;
    const [head, key] = [JSON.stringify(rest), `${chunk.type} ${chunk.id ?? chunk.toolCallId}`];
    // Deltas with different `providerMetadata` cannot be joined, and must keep their order.
    if (held.has(key) && held.get(key)?.head !== head) yield* flush();
    held.set(key, { head, text: (held.get(key)?.text ?? "") + text });
    const isInterleaved = held.size > 1 || (lastHead && key !== lastKey);
    if (!isInterleaved || performance.now() - flushedAt >= INTERLEAVE_MS) yield* flush();
  }
  yield* flush();
}

/**
 * Reads a body that grows. It counts parts and characters, so it does not matter whether the body has grown by
 * `appended`, was replaced by `changed`, or was loaded again.
 */
export class ChunkReader {
  /** The number of parts that are read, and the length of the last one's text at that time. */
  #count = 0;
  #length = 0;

  /** Returns the chunks that are new since the last call. @param {Part[]} body */
  read(body) {
    const chunks = [];
    const last = body[this.#count - 1];
    if (DELTA_FIELDS.has(last?.type) && last.text.length > this.#length) {
      chunks.push(chunkOf({ ...last, text: last.text.slice(this.#length) }));
      this.#length = last.text.length;
    }
    for (const part of body.slice(this.#count)) {
      if (part.type === "ringpost-json" && part.text.length < part.length) break;
      if (part.type !== "ringpost-answer") chunks.push(chunkOf(part));
      this.#count += 1;
      this.#length = part.text?.length;
    }
    return chunks;
  }
}

/** Returns a copy, because the AI SDK modifies some chunks. @param {Part} part @returns {UIMessageChunk} */
function chunkOf(part) {
  const field = DELTA_FIELDS.get(part.type);
  const { text, ...rest } = part;
  if (part.type === "ringpost-json") return JSON.parse(text);
  return /** @type {UIMessageChunk} */ (field ? { ...rest, [field]: text } : { ...part });
}

/** @type {typeof import("../../ai-backend.d.ts").textOf} */
export function textOf(body) {
  if (typeof body === "string") return body;
  const parts = /** @type {any} */ (body)?.parts ?? body;
  /** @type {{text: string}[]} */
  const blocks = [];
  const blockById = new Map();
  let stepStart = 0;
  // A member can send any body.
  for (const part of Array.isArray(parts) ? parts : []) {
    const text = typeof part?.text === "string" ? part.text : "";
    if (part?.type === "start-step") stepStart = blocks.length;
    if (part?.type === "reset-step") blocks.length = stepStart;
    if (part?.type === "text" || part?.type === "text-start") blocks.push({ text });
    if (part?.type === "text-start") blockById.set(part.id, blocks.at(-1));
    if (part?.type === "text-delta" && blockById.has(part.id)) blockById.get(part.id).text += text;
  }
  return blocks.map(({ text }) => text).filter(Boolean).join("\n\n");
}
