// Writes a stream into an open message. One task reads the source, and another sends what has gathered. Only one
// append is under way at a time, so the order holds whichever nodes take them.

import { RingpostError } from "../errors.js";
import { Deltas } from "./deltas.js";
import { sleep } from "./sleep.js";

/** @import { Backend, Message, Piped, PipeOptions, Source } from "../../backend.d.ts" */

/** While this many UTF-16 code units wait, the source is not read. */
const WAITING_MAX = 256 * 1024;
/** The size of appends until a node refuses one. At 3 bytes for each unit it fits the default `--max-message-bytes`. */
const APPEND_MAX = 16 * 1024;

/**
 * See `Backend.pipe`.
 * @param {Backend["send"]} send @param {Parameters<Backend["pipe"]>[0]} source @param {PipeOptions} options
 * @returns {Promise<Piped>}
 */
export async function pipe(send, source, options) {
  const { signal, timeoutMs, traceparent, joinMs = 40, keepAliveMs = 1000, ...message } = options;
  const { from, to, id = crypto.randomUUID(), body = "", timeout_s = 60 } = message;
  const call = { signal, timeoutMs, traceparent };
  const append = (/** @type {Partial<Message>} */ fields) =>
    send({ ...fields, type: "append", from, to, target: id }, call);
  const reader = new Reader(new Deltas(body), signal);
  // A stream that exists already is taken at once, so that it is cancelled also if the message cannot be opened.
  if (typeof source !== "function") reader.start(() => source);

  let isOpen = false;
  try {
    const { duplicate } = await send({ ...message, id, body, open: true }, call);
    isOpen = true;
    // Do not start a model for an answer that has ended before.
    if (duplicate) await append({ text: "" });
    if (typeof source === "function") reader.start(source);
    // An append each third of the timeout leaves time for a repeat.
    const longestMs = (timeout_s * 1000) / 3;
    await write(reader, append, Math.min(joinMs, longestMs), Math.min(keepAliveMs, longestMs));
    if (reader.failure) throw reader.failure.error;
    return { id, ended: "done" };
  } catch (error) {
    // The source may throw the error of a call of its own, which says nothing about this message.
    const ended = isOpen && error !== reader.failure?.error ? endingOf(error) : undefined;
    reader.stop();
    // An abort may have come just before the receipt of the opening.
    if ((isOpen || signal?.aborted) && (!ended || ended === "too_large")) {
      // If this fails too, the message times out.
      await send({ type: "cancel", from, to, target: id }, { timeoutMs, traceparent }).catch(() => {});
    }
    if (!ended) throw error;
    return { id, ended };
  }
}

/**
 * Sends all that the reader gets. Completes the message unless the source has failed.
 * @param {Reader} reader @param {(fields: Partial<Message>) => Promise<unknown>} append
 * @param {number} joinMs @param {number} keepAliveMs
 */
async function write(reader, append, joinMs, keepAliveMs) {
  const { deltas } = reader;
  let sizeMax = APPEND_MAX;
  let id = crypto.randomUUID();
  for (;;) {
    await reader.until(() => deltas.size > 0, keepAliveMs);
    const { fields, size } = deltas.peek(sizeMax);
    const isAll = size === deltas.size;
    const isLast = isAll && reader.hasEnded;
    const sentAt = performance.now();
    try {
      await append({ id, ...fields, ...(isLast && !reader.failure && { done: true }) });
    } catch (error) {
      // Halving finds the limit of one append and that of the whole message. The id stays: a node accepts no later
      // append until it has the refused one.
      sizeMax = Math.max(1, size >> 1);
      if (endingOf(error) === "too_large" && deltas.peek(sizeMax).size < size) continue;
      throw error;
    }
    if (isLast) return;
    id = crypto.randomUUID();
    reader.drop(size);
    if (isAll && size > 0) await reader.until(() => deltas.size >= sizeMax, sentAt + joinMs - performance.now());
  }
}

/** Returns how the message has ended, if the error of an append says so. @returns {Piped["ended"] | undefined} */
function endingOf(/** @type {unknown} */ error) {
  if (!(error instanceof RingpostError)) return undefined;
  if (error.state === "cancelled" || error.state === "timed_out") return error.state;
  if (error.code === "closed" || error.code === "not_found") return "closed";
  return error.code === "too_large" ? "too_large" : undefined;
}

/** Reads a source into `deltas`. */
class Reader {
  hasEnded = false;
  /** What the source has thrown. @type {{error: unknown} | undefined} */
  failure;
  #stop = new AbortController();
  #stopped;
  #onProgress = () => {};
  #onSpace = () => {};

  /** @param {Deltas} deltas @param {AbortSignal} [signal] */
  constructor(deltas, signal) {
    this.deltas = deltas;
    this.#stopped = signal ? AbortSignal.any([signal, this.#stop.signal]) : this.#stop.signal;
  }

  /** Never rejects. @param {(signal: AbortSignal) => Source | PromiseLike<Source>} open */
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
      // Nothing waits for this: a generator ends only after its pending `await`, which may take for ever.
      cancel = () => void source.cancel().catch(() => {});
      if (this.#stopped.aborted) cancel();
      while (!this.#stopped.aborted) {
        const { done, value } = await source.read();
        if (done) break;
        this.deltas.push(value);
        this.#onProgress();
        while (this.deltas.size >= WAITING_MAX && !this.#stopped.aborted) {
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

  /** Waits for a condition or the end of the source, at most `ms`. @param {() => boolean} holds @param {number} ms */
  until(holds, ms) {
    const woken = new AbortController();
    this.#onProgress = () => {
      if (holds() || this.hasEnded || this.#stopped.aborted) woken.abort(null);
    };
    this.#onProgress();
    return sleep(ms, woken.signal);
  }

  /** Forgets what is sent. @param {number} size */
  drop(size) {
    this.deltas.drop(size);
    this.#onSpace();
  }

  /** Aborts the model, and cancels the source. */
  stop() {
    this.#stop.abort();
  }
}

/** Prefers the reader of a stream to its iterator, which cannot cancel during a read. @param {Source} source */
function readerOf(source) {
  if ("getReader" in source) return source.getReader();
  const iterator = source[Symbol.asyncIterator]();
  return { read: () => iterator.next(), cancel: async () => void (await iterator.return?.()) };
}
