// The `ChatTransport`. Requests and their responses use HTTP, exactly as with the AI SDK's default
// transport. The room serves to follow a response that this page is not receiving, and to stop one.

import { Exchange } from "./exchange.js";
import { follow } from "./follow.js";
import { withHint } from "./hint.js";
import { keyOf, treeOf } from "./turns.js";

/** @import { UIMessageChunk } from "ai" */
/** @import { RoomTransportOptions } from "../../ai.d.ts" */
/** @import { Room } from "../react/session.js" */
/** @import { Turn } from "./turns.js" */
/**
 * @typedef {object} Page the mounted `useRoomSync`
 * @property {() => void} update
 * @property {(turn: Turn) => void} rewind empties a response, so that it can be replayed
 * @property {(id: string, newId: string) => void} rename changes the ID of a message
 */

export class Transport {
  resumeStreamIsReplay = true;
  /**
   * This page's latest request.
   * @type {Exchange | undefined}
   */
  exchange;
  /**
   * The request before that, if the page has read its whole response. The copy can lag behind.
   * @type {Exchange | undefined}
   */
  previous;
  /**
   * The response that `useChat` is reading from the room.
   * @type {{turn: Turn, controller: AbortController} | undefined}
   */
  following;
  /**
   * The key of the response that was last followed or stopped. It is not resumed automatically.
   * @type {string | undefined}
   */
  dismissed;
  /**
   * The ID of the first message on the page.
   * @type {string | undefined}
   */
  firstId;
  /** @type {Page | undefined} */
  #page;
  #settings;
  /** @type {Set<() => void>} */
  #watchers = new Set();
  /** @type {Set<string>} */
  #warnings = new Set();

  /**
   * @param {Room} store
   * @param {string} assistant
   * @param {() => RoomTransportOptions} settings
   */
  constructor(store, assistant, settings) {
    this.store = store;
    this.room = store.name;
    this.assistant = assistant;
    this.#settings = settings;
  }

  get isAttached() {
    return Boolean(this.#page);
  }

  /**
   * Returns a function that detaches the page. That ends all reading, but stops no response.
   * @param {Page} page
   */
  attach(page) {
    this.#page = page;
    return () => {
      this.#page = this.dismissed = undefined;
      this.endReading();
      this.exchange = this.previous = undefined;
      this.notify();
    };
  }

  /** Stops reading from HTTP and from the room, without stopping the response. */
  endReading() {
    this.following?.controller.abort();
    if (this.exchange?.isReading) this.exchange.abandon();
  }

  /**
   * Calls `watcher` on each `notify`, until the returned function is called.
   * @param {() => void} watcher
   */
  watch(watcher) {
    this.#watchers.add(watcher);
    return () => void this.#watchers.delete(watcher);
  }

  /** Reports that the room has changed. */
  notify() {
    for (const watcher of this.#watchers) watcher();
  }

  /** @type {Page["rename"]} */
  rename(id, newId) {
    this.#page?.rename(id, newId);
  }

  /** @param {string} text */
  warn(text) {
    if (!this.#warnings.has(text)) console.warn(`Ringpost: ${text}`);
    this.#warnings.add(text);
  }

  tree() {
    return treeOf(this.store.snapshot().messages, this.assistant);
  }

  /** Returns the response in progress. A stale snapshot may show one that has long ended. */
  openResponse() {
    if (this.store.snapshot().status !== "live") return undefined;
    const turn = this.tree().path.findLast(({ header }) => header);
    const isNamed = turn?.last.body.length > 1 || turn?.header?.continues;
    return turn?.last.state === "open" && isNamed ? turn : undefined;
  }

  /** @param {import("./exchange.js").SendOptions} options */
  async sendMessages(options) {
    this.following?.controller.abort();
    if (!this.#page) this.warn("call `useRoomSync(chat, transport)`, or the room is not used.");
    if (this.store.snapshot().hasNewer) this.store.actions.jumpTo();
    this.previous = this.exchange?.isComplete ? this.exchange : undefined;
    const exchange = (this.exchange = new Exchange(this, options));
    const chunks = exchange.read(options, withHint(this.#settings(), this, options));
    this.#onStop(options.abortSignal, () => exchange.isReading && exchange.stop());
    return this.#toStream(chunks, () => {
      // On Stop, `useChat` cancels the stream before `#onStop` has run.
      if (!options.abortSignal?.aborted) exchange.abandon();
    });
  }

  /** @param {{abortSignal?: AbortSignal}} options */
  async reconnectToStream({ abortSignal }) {
    const turn = this.exchange?.isReading ? undefined : this.openResponse();
    // `useChat` has just aborted its previous resume, which was not a Stop.
    this.following?.controller.abort();
    if (!turn) return null;
    this.#page?.rewind(turn);
    return this.#follow(turn, abortSignal);
  }

  /**
   * @param {Turn} turn
   * @param {AbortSignal | undefined} abortSignal
   */
  #follow(turn, abortSignal) {
    const controller = new AbortController();
    const following = (this.following = { turn, controller });
    this.dismissed = keyOf(turn.last);
    controller.signal.addEventListener("abort", () => {
      if (this.following === following) this.following = undefined;
    });
    this.#onStop(abortSignal, () => {
      if (!controller.signal.aborted) this.cancel(turn);
      controller.abort();
    });
    const chunks = follow(this.store, turn, controller.signal);
    return this.#toStream(chunks, () => {
      if (!abortSignal?.aborted) controller.abort();
    });
  }

  /** @param {Turn} turn */
  async cancel({ last }) {
    this.dismissed = keyOf(last);
    try {
      await this.store.client()?.cancel({ room: this.room }, last.id, { author: this.assistant });
    } catch {
      // If the response continues, the page shows it as `streaming` again, with its Stop button.
      this.dismissed = this.exchange = undefined;
      this.#page?.update();
    }
  }

  /**
   * `useChat` aborts both for Stop and when it is unmounted. In the second case, React detaches the
   * page in the same task, which ends the reading before `stop` runs.
   * @param {AbortSignal | undefined} signal
   * @param {() => unknown} stop
   */
  #onStop(signal, stop) {
    signal?.addEventListener("abort", () =>
      queueMicrotask(() => {
        stop();
        setTimeout(() => this.#page?.update());
      }),
    );
  }

  /**
   * @param {AsyncGenerator<UIMessageChunk>} chunks
   * @param {() => void} onEnd
   * @returns {ReadableStream<UIMessageChunk>}
   */
  #toStream(chunks, onEnd) {
    const end = () => {
      onEnd();
      chunks.return(undefined).catch(() => {});
      // `useChat` is still processing the last chunks.
      setTimeout(() => this.#page?.update());
    };
    /** @param {ReadableStreamDefaultController<UIMessageChunk>} stream */
    const pull = async (stream) => {
      const { done, value } = await chunks.next().catch((error) => {
        end();
        throw error;
      });
      if (!done) return stream.enqueue(value);
      stream.close();
      end();
    };
    // Without a queue, an error cannot discard the chunks before it.
    return new ReadableStream({ pull, cancel: end }, { highWaterMark: 0 });
  }
}
