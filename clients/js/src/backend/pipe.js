// Streams a source into an open message. One task reads the source into a buffer while another
// sends the buffered deltas. Only one append is in flight at a time, which preserves their order no
// matter which nodes receive them.

import { RingpostError } from "../errors.js";
import { Deltas } from "./deltas.js";
import { sleep } from "./sleep.js";

/** @import { Backend, Message, Piped, PipeOptions, Source } from "../../backend.d.ts" */

/** Reading pauses while this many UTF-16 code units are buffered. */
const BUFFERED_MAX = 256 * 1024;
/**
 * Initial append size in UTF-16 code units, reduced if a node rejects it. At 3 bytes per unit, it
 * fits within the default `--max-message-bytes`.
 */
const APPEND_MAX = 16 * 1024;

/**
 * See `Backend.pipe`.
 * @param {Backend["send"]} send
 * @param {Parameters<Backend["pipe"]>[0]} source
 * @param {PipeOptions} options
 * @returns {Promise<Piped>}
 */
export async function pipe(send, source, options) {
  const { signal, timeoutMs, traceparent, joinMs = 40, keepAliveMs = 1000, ...message } = options;
  const { from, to, id = crypto.randomUUID(), body = "", timeout_s = 60 } = message;
  const call = { signal, timeoutMs, traceparent };
  const append = (/** @type {Partial<Message>} */ fields) =>
    send({ ...fields, type: "append", from, to, target: id }, call);
  // Append at least three times per timeout period, to leave time for a retry.
  const intervalsMs = [joinMs, keepAliveMs].map((ms) => Math.min(ms, (timeout_s * 1000) / 3));
  const reader = new Reader(new Deltas(body), signal);
  if (typeof source !== "function") {
    if (!isSource(source)) {
      const expected = "an async iterable, a ReadableStream, or a function that returns one";
      throw new RingpostError("bad_request", `the source must be ${expected}`);
    }
    // Start reading an existing stream now, so that it is canceled even if opening the message
    // fails.
    reader.start(() => source);
  }
  // The handler below would cancel an earlier message with this ID.
  signal?.throwIfAborted();

  let isOpen = false;
  try {
    const { duplicate } = await send({ ...message, id, body, open: true }, call);
    isOpen = true;
    // Probe with an empty append to avoid starting the model for a message that has already ended.
    if (duplicate) await append({ text: "" });
    if (typeof source === "function") reader.start(source);
    await write(reader, append, intervalsMs[0], intervalsMs[1]);
    if (reader.failure) throw reader.failure.error;
    return { id, ended: "done" };
  } catch (error) {
    // The source may throw a `RingpostError` from its own request, which is unrelated to this
    // message.
    const ended = isOpen && error !== reader.failure?.error ? endingOf(error) : undefined;
    reader.stop();
    // If the abort came just before the receipt, the message may be open even though `isOpen` is
    // false.
    if ((isOpen || signal?.aborted) && (!ended || ended === "too_large")) {
      // Best effort: if the cancel fails, the message times out instead.
      await send({ type: "cancel", from, to, target: id }, { timeoutMs, traceparent }).catch(
        () => {},
      );
    }
    if (!ended) throw error;
    return { id, ended };
  }
}

/**
 * Sends everything that the reader buffers, then completes the message unless the source failed.
 * @param {Reader} reader
 * @param {(fields: Partial<Message>) => Promise<unknown>} append
 * @param {number} joinMs
 * @param {number} keepAliveMs
 */
export async function write(reader, append, joinMs, keepAliveMs) {
  const { deltas } = reader;
  let sizeMax = APPEND_MAX;
  let id = crypto.randomUUID();
  for (;;) {
    await reader.until(() => deltas.size > 0, keepAliveMs);
    const { fields, size } = deltas.peek(sizeMax);
    const drainsBuffer = size === deltas.size;
    const isLast = drainsBuffer && reader.hasEnded;
    const sentAt = performance.now();
    try {
      await append({ id, ...fields, ...(isLast && !reader.failure && { done: true }) });
    } catch (error) {
      // Halving the size finds both the per-append limit and the limit for the whole message. Reuse
      // the ID, because a node accepts no further appends until the rejected one succeeds.
      sizeMax = Math.max(1, size >> 1);
      if (endingOf(error) === "too_large" && deltas.peek(sizeMax).size < size) continue;
      throw error;
    }
    if (isLast) return;
    id = crypto.randomUUID();
    reader.drop(size);
    // The buffer was drained, so let more deltas accumulate before the next append.
    if (drainsBuffer && size > 0) {
      await reader.until(() => deltas.size >= sizeMax, sentAt + joinMs - performance.now());
    }
  }
}

/**
 * Returns how the message ended, if an append's error indicates that it has.
 * @returns {Piped["ended"] | undefined}
 */
export function endingOf(/** @type {unknown} */ error) {
  if (!(error instanceof RingpostError)) return undefined;
  if (error.state === "cancelled" || error.state === "timed_out") return error.state;
  if (error.code === "closed" || error.code === "not_found") return "closed";
  return error.code === "too_large" ? "too_large" : undefined;
}

/** Reads a source into `deltas`. */
export class Reader {
  hasEnded = false;
  /**
   * The error thrown by the source, if any.
   * @type {{error: unknown} | undefined}
   */
  failure;
  #stop = new AbortController();
  #stopped;
  #onProgress = () => {};
  #onSpace = () => {};

  /**
   * @param {Deltas} deltas
   * @param {AbortSignal} [signal]
   */
  constructor(deltas, signal) {
    this.deltas = deltas;
    this.#stopped = signal ? AbortSignal.any([signal, this.#stop.signal]) : this.#stop.signal;
  }

  /**
   * Reads until the source ends, fails or is stopped. Never rejects.
   * @param {(signal: AbortSignal) => Source | PromiseLike<Source>} open
   */
  async start(open) {
    let cancel = () => {};
    const onStop = () => {
      cancel();
      this.#onSpace();
      this.#onProgress();
    };
    this.#stopped.addEventListener("abort", onStop);
    try {
      const source = readerOf(await open(this.#stopped));
      // Not awaited: a generator only returns after its pending `await`, which may never settle.
      cancel = () => void source.cancel().catch(() => {});
      if (this.#stopped.aborted) cancel();
      while (!this.#stopped.aborted) {
        const { done, value } = await source.read();
        if (done) break;
        this.deltas.push(value);
        this.#onProgress();
        while (this.deltas.size >= BUFFERED_MAX && !this.#stopped.aborted) {
          await new Promise((resolve) => (this.#onSpace = () => resolve(undefined)));
        }
      }
    } catch (error) {
      this.failure = { error };
      this.stop();
    }
    this.#stopped.removeEventListener("abort", onStop);
    this.deltas.endText();
    this.hasEnded = true;
    this.#onProgress();
  }

  /**
   * Waits up to `ms` for `condition` to hold or the source to end.
   * @param {() => boolean} condition
   * @param {number} ms
   */
  until(condition, ms) {
    const woken = new AbortController();
    this.#onProgress = () => {
      if (condition() || this.hasEnded || this.#stopped.aborted) woken.abort(null);
    };
    this.#onProgress();
    return sleep(ms, woken.signal);
  }

  /**
   * Removes sent data from the buffer, and resumes reading if it was paused.
   * @param {number} size
   */
  drop(size) {
    this.deltas.drop(size);
    this.#onSpace();
  }

  /** Aborts the signal passed to the model, and cancels the source. */
  stop() {
    this.#stop.abort();
  }
}

/**
 * Returns whether a value is an async iterable or an unlocked stream, or a promise that may hold
 * one.
 * @param {any} value
 */
export const isSource = (value) =>
  !!(value?.getReader ? value.locked !== true : (value?.[Symbol.asyncIterator] ?? value?.then));

/**
 * Prefers a stream's reader to its async iterator, which cannot be canceled during a read.
 * @param {Source} source
 */
function readerOf(source) {
  if ("getReader" in source) return source.getReader();
  const iterator = source[Symbol.asyncIterator]();
  return { read: () => iterator.next(), cancel: async () => void (await iterator.return?.()) };
}
