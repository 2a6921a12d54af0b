// Dispatches events to the application's listeners and async iterators.
//
// A message is *consumed* once all listeners have returned and every iterator has yielded it.

/** @typedef {import("./errors.js").RingpostError} RingpostError */
/** @typedef {import("./inbox.js").Item} Item */
/** @typedef {(detail: any) => void} Listener */

/** Maximum number of events queued per iterator, other than messages and changes. */
const QUEUED_EVENTS_MAX = 256;

/**
 * Calls listeners synchronously, and keeps a queue for each iterator. The state machine bounds the
 * number of queued messages and changes. For other events, each queue keeps the newest
 * `QUEUED_EVENTS_MAX`.
 */
export class Events {
  #onConsumed;
  /** @type {Map<string, Set<Listener>>} */
  #listeners = new Map();
  /** @type {Set<Queue>} */
  #queues = new Set();
  /**
   * Messages waiting for a listener or iterator, and the changes queued behind them.
   * @type {Item[]}
   */
  #backlog = [];
  /** @type {{error?: RingpostError} | undefined} */
  #end;

  /** @param {(item: Item) => void} onConsumed called when the application has consumed a message */
  constructor(onConsumed) {
    this.#onConsumed = onConsumed;
  }

  /**
   * @param {string} name
   * @param {Listener} listener
   * @returns {() => void} a function that removes the listener
   */
  on(name, listener) {
    const listeners = this.#listeners.get(name) ?? new Set();
    this.#listeners.set(name, listeners.add(listener));
    queueMicrotask(() => this.#drain());
    return () => void listeners.delete(listener);
  }

  /** @param {string} name */
  iterate(name) {
    const queue = new Queue(name, (queued) => this.#stop(queue, queued), this.#onConsumed);
    this.#queues.add(queue);
    this.#drain();
    if (this.#end) queue.end(this.#end.error);
    return queue;
  }

  /**
   * Removes an iterator. Its queued messages return to the backlog unless another reader receives
   * them.
   * @param {Queue} queue
   * @param {Delivery[]} queued
   */
  #stop(queue, queued) {
    this.#queues.delete(queue);
    for (const delivery of queued) delivery.remaining -= 1;
    const released = queued.filter((delivery) => delivery.remaining === 0);
    released
      .filter(({ wasRead: wasRead }) => wasRead)
      .forEach(({ item }) => this.#onConsumed(item));
    this.#backlog.unshift(
      ...released.filter(({ wasRead: wasRead }) => !wasRead).map(({ item }) => item),
    );
    this.#drain();
  }

  /**
   * Emits an event, unless the client has closed.
   * @param {string} name
   * @param {any} detail
   */
  emit(name, detail) {
    if (this.#end) return;
    for (const listener of this.#listeners.get(name) ?? []) callListener(listener, detail);
    for (const queue of this.#queues) if (queue.name === name) queue.push({ detail });
  }

  /**
   * Queues a message or change for delivery in order.
   * @param {Item} item
   */
  message(item) {
    this.#backlog.push(item);
    this.#drain();
  }

  /**
   * Ends all iterators once they have yielded their queued events.
   * @param {RingpostError} [error]
   */
  end(error) {
    this.#end = { error };
    for (const queue of this.#queues) queue.end(error);
  }

  #drain() {
    for (;;) {
      const [item] = this.#backlog;
      if (!item) return;
      const listeners = this.#listeners.get(item.name) ?? new Set();
      const queues = [...this.#queues].filter(({ name }) => name === item.name);
      // A message waits for a reader, blocking the changes behind it. Changes never wait for a
      // reader, because handling them is optional.
      if (item.name === "message" && !listeners.size && !queues.length) return;
      this.#backlog.shift();
      if (item.dropped) continue;
      const delivery = { item, remaining: queues.length, wasRead: listeners.size > 0 };
      for (const queue of queues) queue.push({ detail: item.message, delivery });
      for (const listener of listeners) callListener(listener, item.message);
      if (!queues.length) this.#onConsumed(item);
    }
  }
}

/**
 * Calls a listener. Exceptions are rethrown asynchronously as uncaught errors, so that they cannot
 * disrupt the client.
 * @param {Listener} listener
 * @param {any} detail
 */
function callListener(listener, detail) {
  try {
    listener(detail);
  } catch (error) {
    queueMicrotask(() => {
      throw error;
    });
  }
}

/**
 * A message being delivered to one or more iterators.
 * - `remaining`: number of iterators that have yet to yield it
 * - `wasRead`: at least one listener or iterator has received it
 * @typedef {{item: Item, remaining: number, wasRead: boolean}} Delivery
 */
/** @typedef {{detail: any, delivery?: Delivery}} Entry */

/**
 * An async iterator over one kind of event.
 * @implements {AsyncIterableIterator<any>}
 */
class Queue {
  name;
  #stop;
  #onConsumed;
  /** @type {Entry[]} */
  #entries = [];
  /** @type {{resolve: (result: IteratorResult<any>) => void, reject: (error: any) => void}[]} */
  #waiting = [];
  /** @type {{error?: RingpostError} | undefined} */
  #end;

  /**
   * @param {string} name
   * @param {(remaining: Delivery[]) => void} stop
   * @param {(item: Item) => void} onConsumed
   */
  constructor(name, stop, onConsumed) {
    this.name = name;
    this.#stop = stop;
    this.#onConsumed = onConsumed;
  }

  /** @param {Entry} entry */
  push(entry) {
    if (this.#entries.push(entry) > QUEUED_EVENTS_MAX && !entry.delivery) this.#entries.shift();
    this.#settle();
  }

  /** @param {RingpostError} [error] */
  end(error) {
    this.#end ??= { error };
    this.#settle();
  }

  /** @returns {Promise<IteratorResult<any>>} */
  next() {
    return new Promise((resolve, reject) => {
      this.#waiting.push({ resolve, reject });
      this.#settle();
    });
  }

  /**
   * Ends the iterator.
   * @returns {Promise<IteratorResult<any>>}
   */
  async return() {
    this.#stop(this.#entries.splice(0).flatMap(({ delivery }) => delivery ?? []));
    this.#end = {};
    return this.next();
  }

  [Symbol.asyncIterator]() {
    return this;
  }

  /** Settles pending `next` calls from the queue. */
  #settle() {
    while (this.#waiting.length && (this.#entries.length || this.#end)) {
      const { detail, delivery } = this.#entries.shift() ?? {};
      if (delivery?.item.dropped) continue;
      const [{ resolve, reject }] = this.#waiting.splice(0, 1);
      if (delivery) {
        delivery.wasRead = true;
        if (--delivery.remaining === 0) this.#onConsumed(delivery.item);
      }
      if (detail !== undefined) resolve({ value: detail, done: false });
      else if (this.#end?.error) reject(this.#end.error);
      else resolve({ value: undefined, done: true });
    }
  }
}
