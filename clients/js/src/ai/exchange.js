// One request of `useChat`, whose response arrives over HTTP and is also copied into the room.

import { DefaultChatTransport } from "ai";

import { isShown } from "./chunks.js";
import { KEEP_ALIVE_MS } from "./events.js";
import { stopped, timedOut } from "./follow.js";
import { ALREADY_CLAIMED, NOT_ALLOWED, parse } from "./request.js";
import { keyOf, messageIdsOf } from "./turns.js";

/** @import { ChatTransport, UIMessage, UIMessageChunk } from "ai" */
/** @import { RoomTransportOptions } from "../../ai.d.ts" */
/** @import { Transport } from "./transport.js" */
/** @import { Turn } from "./turns.js" */
/** @typedef {Parameters<ChatTransport<UIMessage>["sendMessages"]>[0]} SendOptions */

/** How long a request waits for its copy after Stop. */
const ARRIVAL_MS = 30_000;
/** How long the copy may lag behind a finished HTTP response before we suspect the backend. */
const LAG_MS = 3000;
/** A timed-out copy means that the backend is gone, unless it has sent anything this recently. */
const SILENCE_MS = 2.5 * KEEP_ALIVE_MS;
const NOT_A_MEMBER = "the user is not a member. Call `addMember` in your backend.";

/**
 * The AI SDK's transport, which also notices keep-alives.
 * @extends {DefaultChatTransport<UIMessage>}
 */
class Http extends DefaultChatTransport {
  receivedAt = performance.now();

  /** @param {ReadableStream<any>} body */
  processResponseStream(body) {
    const observer = new TransformStream({
      transform: (bytes, controller) => {
        this.receivedAt = performance.now();
        controller.enqueue(bytes);
      },
    });
    return super.processResponseStream(body.pipeThrough(observer));
  }
}

export class Exchange {
  /** Whether `useChat` is reading the response. */
  isReading = true;
  /** Whether the HTTP response broke off, so that the rest must come from the room. */
  isBroken = false;
  /** Whether `useChat` has received the whole response. */
  isComplete = false;
  /** Whether the user has pressed Stop on this page. */
  isStopped = false;
  /**
   * The response's ID, from its latest `start` chunk.
   * @type {string | undefined}
   */
  messageId;
  /**
   * The ID from the first `start` chunk, which identifies the copy even while that lags behind.
   * @type {string | undefined}
   */
  #firstId;
  /**
   * The copy's key, once it has ended. Another device can regenerate or continue the same turn.
   * @type {string | undefined}
   */
  endedCopy;
  #transport;
  #request;
  /** The responses that the room had before this request. */
  #earlier;
  #http = new AbortController();
  /** @type {(error: Error) => void} */
  #fail = () => {};

  /**
   * @param {Transport} transport
   * @param {SendOptions} options
   */
  constructor(transport, options) {
    this.#transport = transport;
    this.#request = parse(options);
    this.#earlier = new Set(transport.store.snapshot().messages.map(keyOf));
  }

  /** The ID of the message that the request ends in. */
  get promptId() {
    return this.#request.message.id;
  }

  /**
   * Returns whether a turn's last segment is the copy of this response.
   * @param {Turn} turn
   */
  isCopy(turn) {
    if (this.endedCopy) return keyOf(turn.last) === this.endedCopy;
    const isMatch = this.#matches(turn);
    if (isMatch && turn.last.state !== "open") this.endedCopy = keyOf(turn.last);
    return isMatch;
  }

  /** @param {Turn} turn */
  #matches({ id, header, last, segments }) {
    if (!header || this.#earlier.has(keyOf(last))) return false;
    if (this.#request.isContinuation) return header.continues === this.promptId;
    const isMine = header.askedBy === this.#transport.store.client()?.user;
    const hasOtherPrompt = header.parent !== undefined && header.parent !== this.promptId;
    if (!this.#firstId || id === keyOf(last)) return isMine && !hasOtherPrompt;
    return messageIdsOf(segments[0].stored).includes(this.#firstId);
  }

  copy() {
    return [...this.#transport.tree().turns.values()].find((turn) => this.isCopy(turn));
  }

  /**
   * Sends the request, and returns the response's chunks.
   * @param {SendOptions} options
   * @param {RoomTransportOptions} settings
   * @returns {AsyncGenerator<UIMessageChunk>}
   */
  async *read(options, settings) {
    const http = new Http(settings);
    /** @type {<T>(promise: Promise<T>) => Promise<T>} */
    const unlessFailed = (promise) =>
      new Promise((resolve, reject) => {
        this.#fail = reject;
        promise.then(resolve, reject);
      });
    const watchdog = setInterval(() => this.#checkBackend(http.receivedAt), 500);
    const sent = http.sendMessages({ ...options, abortSignal: this.#http.signal });
    const opened = sent.then((stream) => stream.getReader());
    try {
      const reader = await unlessFailed(opened);
      let isEmpty = true;
      /** A `start` with an added ID. It waits for content, or it would add an empty message. */
      let start;
      while (this.isReading) {
        const { done, value } = await unlessFailed(reader.read());
        // After an empty response, `useChat` would report a message that does not exist.
        if (done && isEmpty) break;
        this.isComplete = done;
        if (done) return this.#warnIfNotCopied();
        isEmpty = false;
        if (value.type === "start" && value.messageId) await this.#name(value.messageId);
        if (start && isShown(value)) {
          yield { ...start, messageId: this.messageId };
          start = undefined;
        }
        if (value.type === "start" && !isShown(value)) start = value;
        else yield value;
        // Another device has stopped the response.
        if (value.type === "abort" && this.copy()?.last.state === "cancelled") break;
      }
      throw stopped();
    } catch (/** @type {any} */ error) {
      if (error?.message === NOT_ALLOWED) this.#warnOfRejection();
      const isDuplicate = error?.message === ALREADY_CLAIMED;
      this.isBroken = this.isReading && (isDuplicate || error?.name !== "AbortError");
      throw isDuplicate ? stopped() : error;
    } finally {
      clearInterval(watchdog);
      // The response may not have arrived yet, and a custom `fetch` may ignore the signal.
      opened.then((reader) => reader.cancel()).catch(() => {});
    }
  }

  /**
   * A `start` can follow data parts, or come again in a merged stream. If it changes the ID,
   * `useChat` would add a second message and leave the first behind.
   * @param {string} id
   */
  async #name(id) {
    this.#firstId ??= id;
    if (this.messageId && this.messageId !== id && !this.#request.isContinuation) {
      // `useChat` is still processing the chunks before it.
      await new Promise((resolve) => setTimeout(resolve));
      if (!this.isReading) throw stopped();
      this.#transport.rename(this.messageId, id);
    }
    this.messageId = id;
  }

  /** Returns, once, the ID under which `useChat` stopped reading, if the copy has a later one. */
  takeOutdatedId() {
    const id = this.messageId;
    const copy = this.isReading || this.#request.isContinuation ? undefined : this.copy();
    const ids = copy ? messageIdsOf(copy.segments[0].stored) : [];
    if (!id || !ids.includes(id) || ids.at(-1) === id) return undefined;
    this.messageId = ids.at(-1);
    return id;
  }

  /** Stops reading. The backend finishes the copy. */
  abandon() {
    this.isReading = false;
    this.#fail(stopped());
    // The request itself may not have reached the backend yet.
    if (this.messageId) this.#http.abort();
  }

  /** Stops the response in the room, as soon as it is there. */
  async stop() {
    this.isStopped = true;
    this.abandon();
    const { store } = this.#transport;
    if (!["live", "absent"].includes(store.snapshot().status)) this.#http.abort();
    const copy = await this.#waitForCopy(ARRIVAL_MS);
    this.#http.abort();
    if (copy) await this.#transport.cancel(copy);
  }

  /** @param {number} receivedAt */
  #checkBackend(receivedAt) {
    if (performance.now() - receivedAt < SILENCE_MS) return;
    if (this.copy()?.last.state !== "timed_out") return;
    this.#fail(timedOut());
    this.#http.abort();
  }

  async #warnOfRejection() {
    const { store, room } = this.#transport;
    // The room's history can load, or fail to, before the room list shows that it is absent.
    if (store.snapshot().status !== "absent") await this.#waitForCopy(LAG_MS);
    const cause =
      store.snapshot().status === "absent"
        ? NOT_A_MEMBER
        : "check that your chat route uses the same `room`, and that the user may write in it. " +
          "Moderation can also cause this.";
    this.#transport.warn(`the request was rejected for the room "${room}": ${cause}`);
  }

  #warnIfNotCopied() {
    const { store, room } = this.#transport;
    this.#waitForCopy(LAG_MS).then((copy) => {
      if (copy || !this.#transport.isAttached) return;
      const { status } = store.snapshot();
      const causes = {
        absent: NOT_A_MEMBER,
        live: "your chat route must call `relay` or `respond` with the same `room`.",
      };
      const cause = causes[/** @type {keyof typeof causes} */ (status)];
      if (cause) this.#transport.warn(`the response did not arrive in the room "${room}": ${cause}`);
    });
  }

  /**
   * @param {number} timeoutMs
   * @returns {Promise<Turn | undefined>}
   */
  #waitForCopy(timeoutMs) {
    const { store } = this.#transport;
    // Subscribing would reopen the room.
    if (!this.#transport.isAttached) return Promise.resolve(undefined);
    return new Promise((resolve) => {
      const timer = setTimeout(() => finish(undefined), timeoutMs);
      /** @type {any} */ (timer).unref?.();
      const finish = (/** @type {Turn | undefined} */ copy) => {
        clearTimeout(timer);
        stopWatching();
        resolve(copy);
      };
      const check = () => {
        const copy = this.copy();
        if (copy || !this.#transport.isAttached) finish(copy);
      };
      const stopWatching = this.#transport.watch(check);
      if (store.snapshot().status !== "loading") check();
    });
  }
}
