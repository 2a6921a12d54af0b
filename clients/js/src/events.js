// Events for the program, through listeners and async iterators.

/** @typedef {import("./errors.js").RingpostError} RingpostError */
/** @typedef {import("./inbox.js").Item} Item */
/** @typedef {(detail: any) => void} Listener */

/** Maximum number of queued events of an iterator, except messages and changes. */
const NOTICES_MAX = 256;

/**
 * Calls listeners at once, and keeps a queue for each iterator. The machine bounds the queued messages and changes. Of
 * other events a queue keeps the newest `NOTICES_MAX`.
 */
export class Events {
  #taken;
  /** @type {Map<string, Set<Listener>>} */
  #listeners = new Map();
  /** @type {Set<Queue>} */
  #queues = new Set();
  /** Messages without a listener or iterator. @type {Item[]} */
  #backlog = [];
  /** @type {{error?: RingpostError} | undefined} */
  #end;

  /** @param {(item: Item) => void} taken called when the program has taken a message */
  constructor(taken) {
    this.#taken = taken;
  }

  /** @param {string} name @param {Listener} listener @returns {() => void} removes the listener */
  on(name, listener) {
    const own = this.#listeners.get(name) ?? new Set();
    this.#listeners.set(name, own.add(listener));
    queueMicrotask(() => this.#drain());
    return () => void own.delete(listener);
  }

  /** @param {string} name */
  iterate(name) {
    const queue = new Queue(name, (left) => this.#stop(queue, left), this.#taken);
    this.#queues.add(queue);
    this.#drain();
    if (this.#end) queue.end(this.#end.error);
    return queue;
  }

  /**
   * Removes an iterator. Its messages go back to the backlog if no other reader gets them.
   * @param {Queue} queue @param {Shared[]} left
   */
  #stop(queue, left) {
    this.#queues.delete(queue);
    const unread = left.filter((shared) => (shared.left -= 1) === 0);
    unread.filter(({ hasRead }) => hasRead).forEach(({ item }) => this.#taken(item));
    this.#backlog.unshift(...unread.filter(({ hasRead }) => !hasRead).map(({ item }) => item));
    this.#drain();
  }

  /** Reports an event, unless the client has ended. @param {string} name @param {any} detail */
  tell(name, detail) {
    if (this.#end) return;
    for (const listener of this.#listeners.get(name) ?? []) call(listener, detail);
    for (const queue of this.#queues) if (queue.name === name) queue.push({ detail });
  }

  /** @param {Item} item */
  message(item) {
    this.#backlog.push(item);
    this.#drain();
  }

  /** Ends the iterators after their queued events. @param {RingpostError} [error] */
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
      // A message waits for a reader, and changes wait behind it. A program need not read changes.
      if (item.name === "message" && !listeners.size && !queues.length) return;
      this.#backlog.shift();
      if (item.dropped) continue;
      const shared = { item, left: queues.length, hasRead: listeners.size > 0 };
      for (const queue of queues) queue.push({ detail: item.message, shared });
      for (const listener of listeners) call(listener, item.message);
      if (!queues.length) this.#taken(item);
    }
  }
}

/**
 * Calls a listener. An exception becomes an uncaught error of the program and does not stop the client.
 * @param {Listener} listener @param {any} detail
 */
function call(listener, detail) {
  try {
    listener(detail);
  } catch (error) {
    queueMicrotask(() => {
      throw error;
    });
  }
}

/**
 * `left`: number of iterators that still have to take the message. `hasRead`: a listener
 * or an iterator has received it.
 * @typedef {{item: Item, left: number, hasRead: boolean}} Shared
 */
/** @typedef {{detail: any, shared?: Shared}} Entry */

/**
 * One async iterator.
 * @implements {AsyncIterableIterator<any>}
 */
class Queue {
  name;
  #stop;
  #taken;
  /** @type {Entry[]} */
  #entries = [];
  /** @type {{resolve: (result: IteratorResult<any>) => void, reject: (error: any) => void}[]} */
  #waiting = [];
  /** @type {{error?: RingpostError} | undefined} */
  #end;

  /** @param {string} name @param {(left: Shared[]) => void} stop @param {(item: Item) => void} taken */
  constructor(name, stop, taken) {
    this.name = name;
    this.#stop = stop;
    this.#taken = taken;
  }

  /** @param {Entry} entry */
  push(entry) {
    if (this.#entries.push(entry) > NOTICES_MAX && !entry.shared) this.#entries.shift();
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

  /** Ends the iterator. @returns {Promise<IteratorResult<any>>} */
  async return() {
    this.#stop(this.#entries.splice(0).flatMap(({ shared }) => shared ?? []));
    this.#end = {};
    return this.next();
  }

  [Symbol.asyncIterator]() {
    return this;
  }

  /** Answers waiting calls of `next` from the queue. */
  #settle() {
    while (this.#waiting.length && (this.#entries.length || this.#end)) {
      const { detail, shared } = this.#entries.shift() ?? {};
      if (shared?.item.dropped) continue;
      const [{ resolve, reject }] = this.#waiting.splice(0, 1);
      if (shared) {
        shared.hasRead = true;
        if (--shared.left === 0) this.#taken(shared.item);
      }
      if (detail !== undefined) resolve({ value: detail, done: false });
      else if (this.#end?.error) reject(this.#end.error);
      else resolve({ value: undefined, done: true });
    }
  }
}
