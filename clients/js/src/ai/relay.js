// Passes a model's response on to the HTTP client, and copies it into a room.
//
// The model runs for as long as either of the two is listening, or until someone cancels the
// response in the room. Neither slows the other down, because each has its own buffer. The model's
// output limit bounds the buffers.

import { generateId } from "ai";

import { Deltas } from "../backend/deltas.js";
import { isTransient } from "../backend/nodes.js";
import { IS_UNAVAILABLE } from "../backend/outage.js";
import { isSource, Reader, write } from "../backend/pipe.js";
import { sleep } from "../backend/sleep.js";
import { RingpostError } from "../errors.js";
import { checkDecisions } from "./approvals.js";
import { ADDED_ID, isNullDelta, toParts } from "./chunks.js";
import { authorize, checkUser, Claim } from "./claim.js";
import { chunksOf, toResponse } from "./events.js";
import { fitResponse } from "./fit.js";
import { NOT_ALLOWED, parse, Rejection } from "./request.js";
import { ASSISTANT } from "./turns.js";

/** @import * as Api from "../../ai-backend.d.ts" */
/** @import { Backend } from "../../backend.d.ts" */
/** @import { Part } from "../../index.d.ts" */
/** @import { Request } from "./request.js" */
/**
 * @typedef {Api.RelayOptions &
 *   Required<Pick<Api.RelayOptions, "assistant" | "onError" | "timeoutS">>} Settings
 */

/** With `runIfUnavailable`, how often a pending claim checks whether Ringpost is unavailable. */
const PROBE_MS = 2000;
/** How long the end of the HTTP response waits for the copy, so that a shutdown waits for both. */
const DRAIN_MS = 5000;
/** Minimum and maximum interval between appends. The maximum is the latency of Stop. */
const JOIN_MS = 40;
const APPEND_MS_MAX = 1000;
/** The longest `timeout_s` that a node accepts. */
const TIMEOUT_S_MAX = 3600;
/** The AI SDK's wording. An exception's own message may contain secrets. */
const FAILURE = { type: "error", errorText: "An error occurred." };

/** @type {typeof Api.relay} */
export async function relay(backend, options, stream) {
  const settings = withDefaults(options);
  if (!(typeof stream === "function" || stream instanceof Response || isSource(stream))) {
    throw new TypeError("Pass a Response, a stream of chunks, or a function that returns one.");
  }
  try {
    const request = parse(settings.body);
    checkUser(settings);
    // Only the room knows who may approve.
    const isOptional = settings.runIfUnavailable && !request.approvals.length;
    const id = await (isOptional ? claimIfAvailable : claim)(backend, request, settings);
    return await transmit(backend, { request, id, settings }, stream);
  } catch (error) {
    if (stream instanceof Response) stream.body?.cancel().catch(() => {});
    if (stream instanceof ReadableStream) stream.cancel().catch(() => {});
    return errorResponse(error, settings);
  }
}

/**
 * Runs the checks, and returns the response's ID in the room.
 * @param {Backend} backend
 * @param {Request} request
 * @param {Settings} settings
 * @param {AbortSignal} [signal]
 */
async function claim(backend, request, settings, signal) {
  const turn = new Claim(backend, request, settings);
  const decides = request.continued.length > 0 || request.approvals.length > 0;
  if (decides || turn.isOversized) await authorize(backend, settings, signal);
  if (decides) await checkDecisions(backend, request, settings);
  return turn.open(await turn.store(signal), signal);
}

/**
 * Like `claim`, but gives up and returns `undefined` once Ringpost has proved to be unavailable.
 * The claim's own errors prove nothing: a failing callback is `unreachable` too.
 * @param {Backend} backend
 * @param {Request} request
 * @param {Settings} settings
 */
async function claimIfAvailable(backend, request, settings) {
  const done = new AbortController();
  const { room, onError } = settings;
  const isUnavailable = () => /** @type {any} */ (backend)[IS_UNAVAILABLE](room, done.signal);
  const claimed = claim(backend, request, settings, done.signal).catch(async (error) => {
    if (!isInconclusive(error) || !(await isUnavailable())) throw error;
  });
  const watch = async () => {
    do await sleep(PROBE_MS, done.signal);
    while (!done.signal.aborted && !(await isUnavailable()));
  };
  const id = await Promise.race([claimed, watch()]).finally(() => done.abort());
  if (id) return id;
  const message = "Ringpost is unavailable, so the route runs without checks and without a copy";
  onError(new RingpostError("unreachable", message, { retry: true }));
}

/**
 * Also checks the options that are first used after the user's message has been stored.
 * @template {Api.RelayOptions} Options
 * @param {Options} options
 * @returns {Options & Settings}
 */
export function withDefaults(options) {
  if (!options.room) throw new TypeError("Pass `room`, the name of the chat's room.");
  const { assistant = ASSISTANT, onError = console.error, timeoutS = 10 } = options;
  if (typeof assistant !== "string" || !assistant) {
    throw new TypeError("`assistant` must be a user name.");
  }
  if (!Number.isInteger(timeoutS) || timeoutS < 1 || timeoutS > TIMEOUT_S_MAX) {
    throw new TypeError(`\`timeoutS\` must be an integer from 1 to ${TIMEOUT_S_MAX}.`);
  }
  for (const name of ["answer", "onError", "upload", "waitUntil"]) {
    const hook = /** @type {any} */ (options)[name];
    if (hook && typeof hook !== "function") throw new TypeError(`\`${name}\` must be a function.`);
  }
  return { ...options, assistant, onError, timeoutS };
}

/**
 * Returns whether a request failed without a verdict on its user. Unlike a user's rate limit, an
 * overload says when to retry.
 * @param {unknown} error
 */
const isInconclusive = (error) =>
  error instanceof RingpostError &&
  isTransient(error) &&
  (error.code !== "rate_limited" || error.retryAfterMs !== undefined);

/**
 * Returns the response for a rejection or a failure of Ringpost. Rethrows the app's own errors.
 * @param {unknown} error
 * @param {Settings} settings
 */
export function errorResponse(error, { onError }) {
  if (error instanceof Rejection) return new Response(error.message, { status: error.status });
  if (!(error instanceof RingpostError)) throw error;
  const reject = (/** @type {number} */ status, /** @type {string} */ text) =>
    new Response(text, { status });
  if (error.code === "not_allowed") return reject(403, NOT_ALLOWED);
  if (error.code === "too_large") return reject(413, "The message is too large.");
  if (error.retry && !isInconclusive(error)) {
    return reject(429, "Too many messages. Try again later.");
  }
  onError(error);
  if (error.code === "bad_request") return reject(400, "The request is malformed.");
  return reject(503, "The chat is not available. Try again.");
}

/**
 * Starts the model, and returns the HTTP response.
 * @param {Backend} backend
 * @param {{request: Request, id: string | undefined, settings: Settings}} turn `id` is the
 *   response's ID in the room. Without one, there is no copy.
 * @param {Parameters<typeof Api.relay>[2]} stream
 */
export async function transmit(backend, { request, id, settings }, stream) {
  const model = new AbortController();
  let isCopying = id !== undefined;
  const client = new Queue(() => isCopying || model.abort());
  const room = new Queue(() => {});

  if (!isCopying) room.close();
  const copied = Promise.resolve(id && copy(backend, id, room.stream, settings)).then(
    (isStopped) => void (isStopped && model.abort()),
    (error) => {
      settings.onError(error);
      isCopying = false;
      room.close();
      if (client.isClosed) model.abort();
    },
  );
  const drain = async () => {
    room.close();
    if (!isCopying) return;
    const done = new AbortController();
    await Promise.race([copied, sleep(DRAIN_MS, done.signal)]);
    done.abort();
  };

  let source;
  try {
    source = await (typeof stream === "function" ? stream(model.signal) : stream);
  } catch (error) {
    room.push(FAILURE);
    await drain();
    if (!model.signal.aborted) throw error;
    source = new ReadableStream({ start: (controller) => controller.close() });
  }
  if (source instanceof Response && !source.ok) {
    room.push(FAILURE);
    await drain();
    return source;
  }

  const messageId = request.isContinuation ? request.message.id : ADDED_ID + generateId();
  const chunks = source instanceof Response ? chunksOf(source) : source;
  const pumped = (async () => {
    try {
      for await (const chunk of withMessageId(read(chunks, model.signal), messageId)) {
        client.push(chunk);
        room.push(chunk);
      }
    } catch (error) {
      if (!model.signal.aborted) {
        settings.onError(error);
        for (const queue of [client, room]) queue.push(FAILURE);
      }
    }
    if (model.signal.aborted) for (const queue of [client, room]) queue.push({ type: "abort" });
    await drain();
    client.close();
  })();
  settings.waitUntil?.(Promise.all([pumped, copied]).then(() => {}));

  return toResponse(client.stream, source instanceof Response ? source.headers : undefined);
}

/**
 * Appends chunks to a response until they end. Returns whether someone has stopped it.
 *
 * After a failure, the response is left to time out. Cancelling it would look like Stop.
 * @param {Backend} backend
 * @param {string} target
 * @param {ReadableStream<Part>} chunks
 * @param {Settings} settings
 */
async function copy(backend, target, chunks, settings) {
  const { assistant: from, room, timeoutS } = settings;
  const reader = new Reader(new Deltas([]));
  reader.start((signal) => toParts(fitResponse(read(chunks, signal), settings)));
  const append = (/** @type {object} */ fields) =>
    backend.send({ ...fields, type: "append", from, to: { room }, target });
  try {
    await write(reader, append, JOIN_MS, Math.min(APPEND_MS_MAX, (timeoutS * 1000) / 3));
    if (reader.failure) throw reader.failure.error;
    return false;
  } catch (error) {
    reader.stop();
    // `not_found` is not a Stop: the room may have been lost.
    if (error instanceof RingpostError && error.code === "closed" && error.state !== "timed_out") {
      return true;
    }
    throw error;
  }
}

/**
 * Iterates over a source until it ends or `signal` is aborted, even if the source ignores that.
 * Skips null deltas.
 * @param {ReadableStream<any> | AsyncIterable<any>} source
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Part>}
 */
async function* read(source, signal) {
  const reader = "getReader" in source ? source.getReader() : undefined;
  const iterator = reader ? undefined : /** @type {any} */ (source)[Symbol.asyncIterator]();
  let interrupt = () => {};
  signal.addEventListener("abort", () => interrupt());
  while (!signal.aborted) {
    const { done, value } = await new Promise((resolve, reject) => {
      interrupt = () => resolve({ done: true });
      Promise.resolve(reader ? reader.read() : iterator.next()).then(resolve, reject);
    });
    if (done) break;
    if (!isNullDelta(value)) yield value;
  }
  Promise.resolve(reader ? reader.cancel() : iterator.return?.()).catch(() => {});
}

/**
 * Makes sure that the response names its message, so that all devices use the same ID.
 * @param {AsyncIterable<Part>} chunks
 * @param {string} messageId the ID to use if the response has none
 */
async function* withMessageId(chunks, messageId) {
  let isNamed = false;
  for await (const chunk of chunks) {
    if (chunk.type === "start") {
      yield chunk.messageId || isNamed ? chunk : { ...chunk, messageId };
      isNamed = true;
      continue;
    }
    // `useChat` adds the message with its first content. A later ID would add a second one.
    if (!isNamed && !chunk.transient && chunk.type !== "error") {
      isNamed = true;
      yield { type: "start", messageId };
    }
    yield chunk;
  }
}

/** A stream that is written without backpressure, and ignores writes once it is closed. */
class Queue {
  isClosed = false;
  /** @type {ReadableStreamDefaultController<Part> | undefined} */
  #controller;

  /** @param {() => void} onCancel */
  constructor(onCancel) {
    /** @type {ReadableStream<Part>} */
    this.stream = new ReadableStream({
      start: (controller) => void (this.#controller = controller),
      cancel: () => {
        this.isClosed = true;
        onCancel();
      },
    });
  }

  /** @param {Part} chunk */
  push(chunk) {
    if (!this.isClosed) this.#controller?.enqueue(chunk);
  }

  close() {
    if (!this.isClosed) this.#controller?.close();
    this.isClosed = true;
  }
}
