// The ChatTransport. It also records what `useChat` is busy with, so that sync.js leaves that alone.

import { generateId } from "ai";

import { readAnswer, stopped } from "./answer.js";
import { post } from "./post.js";
import { originOf, turnsOf } from "./turns.js";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { RoomTransportOptions } from "../../ai.d.ts" */
/** @import { Room } from "../react/session.js" */
/**
 * A response that `useChat` reads. It has the `messageId` of its UIMessage from its first chunk on.
 * @typedef {{messageId?: string, isResumed: boolean, controller: AbortController}} Reading
 */

export class Transport {
  resumeStreamIsReplay = true;
  /** @type {Set<Reading>} */
  readings = new Set();
  /** The last question, until the room has it. @type {UIMessage | undefined} */
  unsent;
  /** The answer that was read last. If that has ended by Stop or an error, it is not resumed. @type {string | null} */
  lastRead = null;
  /** Set while `useRoomSync` is mounted. @type {(() => void) | undefined} */
  #onChange;
  #settings;

  /** @param {Room} store @param {string} assistant @param {() => RoomTransportOptions} settings */
  constructor(store, assistant, settings) {
    this.store = store;
    this.room = store.name;
    this.assistant = assistant;
    this.#settings = settings;
  }

  /** Returns a function that ends all readings, without stopping their answers. @param {() => void} onChange */
  attach(onChange) {
    this.#onChange = onChange;
    return () => {
      this.#onChange = undefined;
      this.lastRead = null;
      for (const { controller } of this.readings) controller.abort();
    };
  }

  turns() {
    return turnsOf(this.store.snapshot().messages, { assistant: this.assistant, user: this.store.client()?.user });
  }

  /** Returns the id of the answer under way. An old snapshot may show one that has ended long ago. */
  openAnswer() {
    if (this.store.snapshot().status !== "live") return undefined;
    return this.turns().filter(({ header, last }) => header && last.state === "open").at(-1)?.last.id;
  }

  /** @param {import("./post.js").SendOptions} options */
  async sendMessages(options) {
    const { messages, messageId, trigger, abortSignal } = options;
    const message = messages.find(({ id }) => id === messageId) ?? messages.at(-1);
    if (!message) throw new Error("There is no message to respond to.");
    if (!originOf(message)) this.unsent = message;
    if (this.store.snapshot().hasNewer) this.store.actions.jumpTo();
    const requestId = generateId();
    const answer = post(this.#settings(), options, { id: this.room, requestId, trigger, message });
    return this.#read(answer, abortSignal, requestId);
  }

  /** @param {{abortSignal?: AbortSignal}} options */
  async reconnectToStream({ abortSignal }) {
    // `useChat` has just aborted its former resume. That was no Stop.
    for (const { isResumed, controller } of this.readings) if (isResumed) controller.abort();
    const id = this.openAnswer();
    return id ? this.#read(Promise.resolve(id), abortSignal) : null;
  }

  /**
   * @param {Promise<string | null>} answer @param {AbortSignal | undefined} abortSignal @param {string} [requestId]
   * @returns {ReadableStream<UIMessageChunk>}
   */
  #read(answer, abortSignal, requestId) {
    const controller = new AbortController();
    const { signal } = controller;
    /** @type {Reading} */
    const reading = { isResumed: !requestId, controller };
    this.readings.add(reading);
    signal.addEventListener("abort", () => {
      this.readings.delete(reading);
      // `useChat` is still taking the last chunks.
      setTimeout(() => this.#onChange?.());
    });
    // `useChat` aborts alike for Stop and when it is unmounted. But in the second case React cleans up `useRoomSync`
    // in the same task, and that ends the reading before this check.
    abortSignal?.addEventListener("abort", () =>
      queueMicrotask(() => {
        if (!signal.aborted && this.#onChange) this.#stop(answer);
        controller.abort();
      }),
    );

    const chunks = this.#chunks(answer, reading, requestId);
    return new ReadableStream({
      async pull(stream) {
        const { done, value } = await chunks.next();
        if (done) stream.close();
        else stream.enqueue(value);
      },
      cancel() {
        if (!abortSignal?.aborted) controller.abort();
      },
    });
  }

  /** @param {Promise<string | null>} answer @param {Reading} reading @param {string} [requestId] */
  async *#chunks(answer, reading, requestId) {
    const { signal } = reading.controller;
    try {
      const id = await answer;
      // After an empty response `useChat` would report a message that does not exist as finished.
      if (!id) throw stopped();
      for await (const chunk of readAnswer(this.store, { assistant: this.assistant, id, requestId, signal })) {
        if (chunk.type === "start" && !reading.messageId && !signal.aborted) {
          reading.messageId = chunk.messageId;
          this.lastRead = id;
        }
        yield chunk;
      }
    } finally {
      reading.controller.abort();
    }
  }

  /** @param {Promise<string | null>} answer */
  async #stop(answer) {
    const client = this.store.client();
    try {
      const id = (this.lastRead = await answer);
      if (id) await client?.cancel({ room: this.room }, id, { author: this.assistant });
    } catch {
      // If the answer goes on, the page shows it as `streaming` again, with its Stop button.
      this.lastRead = null;
      this.#onChange?.();
    }
  }
}
