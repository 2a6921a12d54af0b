// Fits a turn into the limits of a room, by replacing the parts that are too large. The page that
// sent the request is not affected, because it reads the HTTP response.

/** @import { Part } from "../../index.d.ts" */
/** @import { CopyOptions } from "../../ai-backend.d.ts" */

/** The defaults of `--max-message-bytes` and `--max-open-message-bytes`. */
const MESSAGE_BYTES_MAX = 64 * 1024;
const RESPONSE_BYTES_MAX = 512 * 1024;
/** Space for a message's envelope, and for the chunks that end a response. */
const RESERVE_BYTES = 2048;
/** Upper bound on what a part takes in addition to its JSON. */
const PART_OVERHEAD_BYTES = 64;
/** Minimum interval between the stored versions of a part that keeps being replaced. */
const UPDATE_MS = 250;

export const OMITTED = "[This content is too large to be stored with the chat.]";
/** The model may read this, and must not conclude that the call has failed. */
export const OMITTED_OUTPUT = "The call succeeded, but its result is too large to be stored.";

const encoder = new TextEncoder();
const sizeOf = (/** @type {unknown} */ value) => encoder.encode(JSON.stringify(value)).length;

/**
 * Returns a file part with the URL from the `upload` callback, or `undefined` if there is none.
 * @param {Part} part
 * @param {CopyOptions} options
 */
async function uploaded(part, { upload, onError }) {
  if (!upload || part.type !== "file") return undefined;
  try {
    return { ...part, url: await upload(/** @type {any} */ (part)) };
  } catch (error) {
    onError?.(error);
  }
}

/** @param {CopyOptions} options */
const requestBytesMax = (options) => (options.messageBytesMax ?? MESSAGE_BYTES_MAX) - RESERVE_BYTES;

/** @type {(body: object, options: CopyOptions) => boolean} */
export const requestFits = (body, options) => sizeOf(body) <= requestBytesMax(options);

/**
 * Returns the body of a user's message, with as few of its largest items replaced as necessary.
 * @param {{parts?: Part[], decisions?: Part[], metadata?: unknown, extra?: unknown}} body
 * @param {CopyOptions} options
 */
export async function fitRequest(body, options) {
  const bytesMax = requestBytesMax(options);
  if (sizeOf([body.metadata, body.extra]) > bytesMax / 2 && sizeOf(body) > bytesMax) {
    body = { ...body, metadata: undefined, extra: undefined };
  }
  const items = [...(body.parts ?? body.decisions ?? [])];
  const fitted = { ...body, [body.parts ? "parts" : "decisions"]: items };
  const sizes = items.map(sizeOf);
  let excess = sizeOf(body) - bytesMax;
  for (const index of [...sizes.keys()].sort((one, other) => sizes[other] - sizes[one])) {
    if (excess <= 0) break;
    const item = items[index];
    const smaller = body.parts
      ? ((await uploaded(item, options)) ?? { type: "text", text: OMITTED })
      : { toolCallId: item.toolCallId, state: "output-error", errorText: OMITTED_OUTPUT };
    if (sizeOf(smaller) >= sizes[index]) continue;
    excess -= sizes[index] - sizeOf(smaller);
    items[index] = smaller;
  }
  // There are too many parts, each of them small.
  if (excess > 0 && body.parts) return { ...body, parts: [{ type: "text", text: OMITTED }] };
  return fitted;
}

/**
 * Yields the chunks of a response that belong in the room.
 * @param {AsyncIterable<Part>} chunks
 * @param {CopyOptions} options
 * @returns {AsyncGenerator<Part>}
 */
export async function* fitResponse(chunks, options) {
  const bytesMax = (options.responseBytesMax ?? RESPONSE_BYTES_MAX) - RESERVE_BYTES;
  let [used, isFull, previousHead] = [0, false, ""];
  /** @type {Set<string>} */
  const omittedInputs = new Set();
  /** The types of the data parts that have a placeholder. One is enough for all their versions. */
  const omittedData = new Set();

  for await (const chunk of withoutStaleUpdates(chunks, () => used < bytesMax / 4)) {
    const isEnd = ["finish", "error", "abort"].includes(chunk.type);
    if (isFull && !isEnd) continue;
    const { delta, inputTextDelta, ...rest } = chunk;
    const text = delta ?? inputTextDelta;
    const head = JSON.stringify(rest);
    // Consecutive deltas share a part. A long chunk is stored as a string, and so escaped twice.
    let size = text === undefined ? sizeOf(head) : sizeOf(text) - 2;
    if (text !== undefined && head !== previousHead) size += sizeOf(head);
    if (text === undefined || head !== previousHead) size += PART_OVERHEAD_BYTES;
    previousHead = head;

    // The last eighth is kept for text, so that a large part does not cost the rest of the answer.
    const isBulky = inputTextDelta !== undefined || (text === undefined && size > 1024);
    if (inputTextDelta !== undefined && (omittedInputs.has(head) || used + size > bytesMax / 3)) {
      // The complete input follows.
      omittedInputs.add(head);
    } else if (used + size <= (isBulky ? (bytesMax * 7) / 8 : bytesMax) || (isEnd && size < 512)) {
      used += size;
      yield chunk;
    } else if (!isBulky || !omittedData.has(chunk.type)) {
      if (chunk.type.startsWith("data-")) omittedData.add(chunk.type);
      // Replacements take space too.
      isFull = !isEnd && (!isBulky || used >= bytesMax);
      const replacement = isFull ? placeholder() : await replace(chunk, options);
      used += sizeOf(replacement) + replacement.length * PART_OVERHEAD_BYTES;
      yield* replacement;
    }
  }
}

/** @returns {Part[]} */
function placeholder() {
  const id = "ringpost-omitted";
  return [
    { type: "text-start", id },
    { type: "text-delta", id, delta: OMITTED },
    { type: "text-end", id },
  ];
}

/**
 * Returns small chunks that stand for a large one, and keep the rest of the response valid.
 * @param {Part} chunk
 * @param {CopyOptions} options
 * @returns {Promise<Part[]>}
 */
async function replace(chunk, options) {
  const { type, id, toolCallId, toolName, dynamic, approvalId, messageId, finishReason } = chunk;
  if (type.startsWith("tool-output")) {
    return [{ type: "tool-output-error", toolCallId, errorText: OMITTED_OUTPUT }];
  }
  if (type === "tool-input-available" || type === "tool-input-error") {
    const call = { toolCallId, toolName, dynamic };
    return [{ type: "tool-input-error", ...call, input: OMITTED, errorText: OMITTED }];
  }
  if (type === "error") return [{ type, errorText: chunk.errorText.slice(0, 200) }];
  if (/^(data-|file|reasoning-file|source-|custom)/.test(type)) {
    const file = await uploaded(chunk, options);
    return file ? [file] : placeholder();
  }
  // Only the chunk's metadata can be large.
  return [{ type, id, toolCallId, toolName, dynamic, approvalId, messageId, finishReason }];
}

/**
 * Drops transient parts, and most versions of a part that is sent again for each token. Storing
 * them all would take quadratic space. The last version is kept.
 * @param {AsyncIterable<Part>} chunks
 * @param {() => boolean} hasSpace whether intermediate versions may still be stored
 */
async function* withoutStaleUpdates(chunks, hasSpace) {
  /** @type {Map<string, number>} */
  const storedAt = new Map();
  /** @type {Map<string, Part>} */
  const held = new Map();
  for await (const chunk of chunks) {
    if (chunk.transient) continue;
    const isData = chunk.type.startsWith("data-") && chunk.id !== undefined;
    const isOutput = chunk.type.startsWith("tool-output");
    const key = isData ? `${chunk.type} ${chunk.id}` : isOutput ? chunk.toolCallId : undefined;
    if (["finish", "error", "abort", "start-step", "reset-step"].includes(chunk.type)) {
      yield* held.values();
      held.clear();
    }
    held.delete(key);
    if (isData || chunk.preliminary) {
      const last = storedAt.get(key);
      if (last !== undefined && (performance.now() - last < UPDATE_MS || !hasSpace())) {
        held.set(key, chunk);
        continue;
      }
      storedAt.set(key, performance.now());
    }
    yield chunk;
  }
  yield* held.values();
}
