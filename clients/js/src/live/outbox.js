// The user's messages that their rooms do not have yet.
//
// Each room has one message on its way at a time. A node does not hold a message back behind one that it has refused, so
// with more of them the repeat of a refused one would come out of order.

import { createBackoff } from "../backoff.js";
import { refusal, RingpostError } from "../errors.js";
import { newId, textOf } from "../wire.js";

/** @typedef {import("../../live.d.ts").UnsentMessage} UnsentMessage */
/** @typedef {import("../../index.d.ts").RingpostError} Failure */
/**
 * - `dueAt`: the time of the next attempt; once the message is accepted, the time at which it is forgotten
 * - `mayBeAccepted`: the outcome of an attempt is unknown
 * @typedef {{
 *   message: UnsentMessage, dueAt: number, retry: ReturnType<typeof createBackoff>, isOnItsWay?: boolean, isAccepted?: boolean,
 *   mayBeAccepted?: boolean,
 * }} Item
 */

/** With this many messages, a further `send` throws. */
const UNSENT_MAX = 256;
const RETRY_MIN_MS = 200;
const RETRY_MAX_MS = 5_000;
/** A receipt can overtake its message. So that the message does not vanish meanwhile, it stays for at most this long. */
const ACCEPTED_MS = 10_000;
/** An older message from the storage is not sent unasked. It may be out of date, and nodes may no longer recognise a repeat. */
const AGE_MAX_MS = 24 * 3600 * 1000;

export class Outbox {
  /** By id, in the order of sending. @type {Map<string, Item>} */
  #items = new Map();
  /** Why nothing is sent any more. @type {Failure | undefined} */
  #end;
  #host;

  /** @param {import("./view.js").Host} host */
  constructor(host) {
    this.#host = host;
  }

  /** Returns the messages to a room. @param {string} room */
  to(room) {
    return [...this.#items.values()].map(({ message }) => message).filter(({ to }) => to.room === room);
  }

  /** Adds a message, and returns its id. @param {string} room @param {unknown} body @param {import("../../live.d.ts").ChatSendOptions} [options] */
  add(room, body, { id = newId(), mentions, silent } = {}) {
    // The copy is what the room will have, and the program cannot change it.
    const fields = JSON.parse(textOf({ body, mentions, silent }));
    if (fields.body === undefined) throw new RingpostError("bad_request", "no body");
    if (this.#items.has(id)) throw new RingpostError("id_in_use", "an unsent message has this id");
    if (this.#items.size >= UNSENT_MAX) throw new RingpostError("queue_full", `${UNSENT_MAX} messages are unsent`, { retry: true });
    this.#show(this.#put({ ...fields, from: this.#host.user(), id, to: { room }, ts: this.#nextTime() }), this.#end);
    return id;
  }

  /** Puts the messages of an earlier page ahead of the others. @param {import("../../storage.d.ts").SavedMessage[]} saved */
  restore(saved) {
    const later = this.#items;
    this.#items = new Map();
    for (const { error, ...message } of saved.sort((one, other) => one.ts - other.ts)) {
      const isOld = this.#host.date() - message.ts > AGE_MAX_MS;
      const why = error ?? this.#end ?? (isOld && refusal({ message: "perhaps delivered, and too old to repeat unasked" }));
      const failure = why && new RingpostError(/** @type {any} */ (why.code), why.message, { definite: !!error?.definite });
      this.#put(failure ? { ...message, state: "failed", error: failure } : message).mayBeAccepted = true;
    }
    for (const [id, item] of later) this.#items.set(id, item);
  }

  /** @param {string} id */
  retry(id) {
    const item = this.#items.get(id);
    if (item?.message.state !== "failed" || this.#end) return;
    this.#items.delete(id);
    this.#show(Object.assign(this.#put({ ...item.message, ts: this.#nextTime() }), { mayBeAccepted: item.mayBeAccepted }));
  }

  /** Forgets a message, also in the storage. @param {string} id */
  discard(id) {
    const item = this.#items.get(id);
    if (item && !item.isAccepted && !this.#end) this.#host.storage?.dropUnsent(id);
    this.forget(id);
  }

  /** Forgets a message, or without an id all, and leaves the storage as it is. @param {string} [id] */
  forget(id) {
    if (id === undefined) this.#items.clear();
    else this.#items.delete(id);
  }

  /**
   * Forgets the messages that have arrived.
   * @param {(message: UnsentMessage) => boolean[]} areShown returns for each open chat of the room whether it has the message
   */
  settle(areShown) {
    for (const [id, { message, isAccepted, dueAt }] of this.#items) {
      const shown = areShown(message);
      const isOver = isAccepted && (!shown.length || dueAt <= this.#host.now());
      if (isOver || (shown.length && !shown.includes(false))) this.discard(id);
    }
  }

  /** Gives the messages their sender, and has them sent at once, on a new connection. */
  online() {
    for (const item of this.#items.values()) {
      if (!item.isAccepted) item.dueAt = 0;
      if (!item.message.from) item.message = { ...item.message, from: this.#host.user() };
    }
  }

  /** Fails the pending messages. The storage keeps them pending, for the next page. @param {Failure} error */
  end(error) {
    this.#end = error;
    for (const item of this.#items.values()) if (!item.isAccepted && !item.message.error) this.#show(item, error);
  }

  /** Returns when `settle` or `tick` has to be called next, while there is a connection. */
  deadline() {
    const accepted = [...this.#items.values()].filter(({ isAccepted }) => isAccepted);
    return Math.min(...[...this.#next(), ...accepted].map(({ dueAt }) => dueAt));
  }

  /** Sends the messages that are due. */
  tick() {
    for (const item of this.#next()) {
      if (item.dueAt > this.#host.now()) continue;
      const { id, to, body, mentions, silent } = item.message;
      item.isOnItsWay = true;
      this.#host.request({ type: "send", to, body, options: { id, mentions, silent } }, (error) => this.#answered(item, error));
    }
  }

  /** Returns the first pending message of each room, unless it is on its way. */
  #next() {
    const pending = [...this.#items.values()].filter(({ message, isAccepted }) => !isAccepted && !message.error);
    const first = new Map(pending.reverse().map((item) => [item.message.to.room, item]));
    return [...first.values()].filter(({ isOnItsWay }) => !isOnItsWay);
  }

  /** @param {Item} item @param {Failure} [error] */
  #answered(item, error) {
    const { id } = item.message;
    item.isOnItsWay = false;
    if (this.#items.get(id) !== item || this.#end) return;
    if (!error) {
      Object.assign(item, { isAccepted: true, dueAt: this.#host.now() + ACCEPTED_MS });
      return this.#host.storage?.dropUnsent(id);
    }
    item.mayBeAccepted ||= !error.definite;
    error.definite = !item.mayBeAccepted;
    if (error.retry) item.dueAt = this.#host.now() + item.retry.next(this.#host.random());
    else this.#show(item, error);
  }

  /** Returns the time of a new message. No two have the same, because after a reload their times give their order. */
  #nextTime() {
    return Math.max(this.#host.date(), ...[...this.#items.values()].map(({ message }) => message.ts + 1));
  }

  /** Adds a message at the end. @param {UnsentMessage} message */
  #put(message) {
    /** @type {Item} */
    const item = { message, dueAt: 0, retry: createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS) };
    this.#items.set(message.id, item);
    return item;
  }

  /** Shows and saves a message as failed, or without an error as pending. @param {Item} item @param {Failure} [error] */
  #show(item, error) {
    const { error: _, ...message } = { ...item.message, state: /** @type {UnsentMessage["state"]} */ (error ? "failed" : "pending") };
    item.message = error ? { ...message, error } : message;
    if (this.#end) return;
    this.#host.storage?.saveUnsent(error ? { ...message, error: { code: error.code, message: error.message, definite: error.definite } } : message);
  }
}
