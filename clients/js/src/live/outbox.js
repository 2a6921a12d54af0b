// The outbox: the user's messages, reactions and discards that the cluster has not confirmed yet.
//
// The outbox owns all retries. It asks the client for one attempt at a time, with no queuing, so an
// operation removed from the outbox is never sent again.
//
// At most one message per room is in flight. A node does not hold back later messages when it
// rejects one, so pipelining them would let a retry arrive out of order.
//
// All of a user's tabs mirror the same outbox through their storage. There is no leader, because a
// tab can freeze or lose its connection without the others noticing. Any tab may send any
// operation: all tabs send in the same order, and nodes deduplicate by ID.

import { createBackoff } from "../backoff.js";
import { errorFromWire, RingpostError } from "../errors.js";
import { checkId, newId, toJson } from "../wire.js";

/** @import { MessageRef, Receipt, RingpostError as Failure } from "../../index.d.ts" */
/** @import { ChatSendOptions, UnsentMessage } from "../../live.d.ts" */
/** @import { Outcome, SavedError, SavedMessage, SavedOperation } from "../../storage.d.ts" */
/** @import { SavedReaction, Storage } from "../../storage.d.ts" */
/** @typedef {Pick<Storage, "saveUnsent" | "dropUnsent">} Writer */
/**
 * An operation and its state in this tab.
 * - `shown`: for a message, its snapshot form
 * - `dueAt`: when to make the next attempt or, once accepted, when to remove the item
 * - `mayBeAccepted`: an attempt's outcome is unknown, or another tab may have made an attempt
 * - `watchUntil`: when a discard that found no message makes its final attempt
 * - `caller`: the promise returned by `react`
 * @typedef {{
 *   operation: SavedOperation,
 *   shown?: UnsentMessage,
 *   dueAt: number,
 *   backoff: ReturnType<typeof createBackoff>,
 *   isInFlight?: boolean,
 *   isAccepted?: boolean,
 *   mayBeAccepted?: boolean,
 *   watchUntil?: number,
 *   caller?: ReturnType<typeof deferred>,
 * }} Item
 */

/** Maximum number of operations of each type. Further ones fail with `queue_full`. */
const OPERATIONS_MAX = { send: 256, react: 256, delete: 1024 };
/** Number of removed IDs to remember. The oldest is evicted first. */
const REMOVED_MAX = 2048;
const RETRY_MIN_MS = 200;
const RETRY_MAX_MS = 5_000;
/**
 * A receipt can overtake the corresponding event, so an accepted operation stays visible until the
 * event arrives, for at most this long.
 */
const ACCEPTED_MS = 10_000;
/** Older operations may be out of date, and nodes may no longer recognize a duplicate. */
const AGE_MAX_MS = 24 * 3600 * 1000;
/** How long other tabs wait before sending an operation that they did not create. */
const TAKEOVER_MS = 2_000;
/** How long to delay sending while the storage loads, since it may contain earlier messages. */
const LOAD_MS = 2_000;
/** How long a dead connection may still deliver a message: TCP's maximum retransmission timeout. */
const WATCH_MS = 120_000;

const typeOf = (/** @type {SavedOperation} */ { type }) => type ?? "send";
/** @param {SavedError} error */
const savedError = ({ code, message, definite }) => ({ code, message, definite });
/** @param {SavedError} error */
const restoredError = ({ code, message, definite }) =>
  new RingpostError(/** @type {any} */ (code), message, { definite });

function deferred() {
  /** @type {{resolve: (receipt: Receipt) => void, reject: (error: Failure) => void}} */
  const settle = /** @type {any} */ ({});
  /** @type {Promise<Receipt>} */
  const promise = new Promise((resolve, reject) => Object.assign(settle, { resolve, reject }));
  // The snapshot shows the rollback, so the application may ignore the promise.
  promise.catch(() => {});
  return { ...settle, promise };
}

export class Outbox {
  /**
   * Items by operation ID.
   * @type {Map<string, Item>}
   */
  #items = new Map();
  /** Recently removed IDs, so that a load that started before the removal cannot resurrect them. */
  #removed = new Set();
  /**
   * The last discard error in each room, kept until the user sends another message there.
   * @type {Map<string, Failure>}
   */
  #discardErrors = new Map();
  /**
   * Set once the client has closed, after which this tab sends nothing.
   * @type {Failure | undefined}
   */
  #end;
  #pausedUntil = 0;
  /** @type {Writer | undefined} */
  #storage;
  #host;

  /** @param {import("./view.js").Host} host */
  constructor(host) {
    this.#host = host;
    this.#storage = host.storage;
  }

  /**
   * Returns the unsent messages to a room, in order.
   * @param {string} room
   */
  to(room) {
    return this.#inOrder().flatMap(({ shown }) => (shown?.to.room === room ? [shown] : []));
  }

  /**
   * Returns the unconfirmed reactions in a room, in order.
   * @param {string} room
   */
  reactionsIn(room) {
    return this.#inOrder().flatMap(({ operation }) =>
      operation.type === "react" && operation.to.room === room ? [operation] : [],
    );
  }

  /**
   * Returns the error from a failed discard, whose message may still be in the room.
   * @param {string} room
   */
  discardErrorIn(room) {
    return this.#discardErrors.get(room);
  }

  /**
   * Queues a message and returns its ID.
   * @param {string} room
   * @param {unknown} body
   * @param {ChatSendOptions} [options]
   */
  add(room, body, { id = newId(), mentions, silent } = {}) {
    checkId(id);
    // Copy through JSON, so that we show what the room will store and the caller cannot mutate it.
    const fields = JSON.parse(toJson({ body, mentions, silent }));
    if (fields.body === undefined) throw new RingpostError("bad_request", "no body");
    // A node that received the discarded message would treat the new one as a duplicate.
    if (this.#items.has(id) || this.#discardOf({ id, to: { room } })) {
      throw new RingpostError("id_in_use", "an unsent or discarded message has this id");
    }
    this.#save({ ...this.#create("send", room), ...fields, id, state: "pending" });
    this.#discardErrors.delete(room);
    return id;
  }

  /**
   * Adds or removes a reaction. A queued change to the same reaction is replaced, and both callers
   * receive the same outcome.
   * @param {string} room
   * @param {MessageRef} target
   * @param {string} name
   * @param {boolean} on
   */
  react(room, { from, id }, name, on) {
    const fields = JSON.parse(toJson({ target: { from, id }, name, on }));
    const reaction = { ...this.#create("react", room), ...fields, type: "react" };
    const last = this.#sameReaction(reaction).at(-1);
    // A change that a node may have received cannot be replaced until its outcome is known.
    // Otherwise it could be applied after the new one.
    const isReplaced = last?.caller && !(last.isInFlight || last.mayBeAccepted || last.isAccepted);
    const caller = (isReplaced && last.caller) || deferred();
    if (isReplaced) this.#drop(Object.assign(last, { caller: undefined }));
    this.#save(reaction).caller = caller;
    if (this.#end) caller.reject(this.#unconfirmed(this.#end));
    return caller.promise;
  }

  /**
   * Moves a failed message to the end of the queue.
   * @param {string} id
   */
  retry(id) {
    const item = this.#items.get(id);
    if (!item || item.operation.type || !item.operation.error) return;
    const { error: _, ...message } = item.operation;
    item.dueAt = 0;
    this.#save({ ...message, state: "pending", ts: this.#nextTime() });
  }

  /**
   * Discards a message. Unless it was definitely rejected, some tab may have delivered it already,
   * so a delete request is queued in its place.
   * @param {string} id
   */
  discard(id) {
    const item = this.#items.get(id);
    if (!item || item.operation.type) return;
    const { from, to, error } = item.operation;
    if (!error?.definite) {
      this.#save({ ...this.#create("delete", to.room), from, type: "delete", target: id });
    }
    this.#drop(item);
  }

  /**
   * Switches to a new storage and saves all queued operations to it.
   * @param {Writer | undefined} storage
   */
  use(storage) {
    this.#storage = storage;
    for (const { operation } of this.#queued()) storage?.saveUnsent(operation);
  }

  /** Pauses sending until `restore` is called, for at most `LOAD_MS`. */
  awaitRestore() {
    this.#pausedUntil = this.#host.now() + LOAD_MS;
  }

  /**
   * Merges operations loaded from storage.
   * @param {readonly SavedOperation[]} saved
   */
  restore(saved) {
    this.#pausedUntil = 0;
    for (const operation of saved) {
      const isKnown = this.#items.has(operation.id) || this.#removed.has(operation.id);
      if (!isKnown) this.savedElsewhere(operation, 0);
    }
    this.#expire();
  }

  /**
   * Mirrors an operation that another tab has saved.
   * @param {SavedOperation} operation
   */
  savedElsewhere(operation, waitMs = TAKEOVER_MS) {
    const known = this.#items.get(operation.id);
    if (known?.operation === operation || known?.isAccepted) return;
    if (operation.from !== this.#host.user()) return;
    // The other tab saved the message before it learned of the discard.
    if (this.#discardOf(operation)) return this.#storage?.dropUnsent(operation.id);
    const item = this.#put(operation);
    item.mayBeAccepted = true;
    item.dueAt = this.#host.now() + waitMs;
    const discarded = operation.type === "delete" && this.#items.get(operation.target);
    if (discarded && this.#discardOf(discarded.operation)) this.#drop(discarded);
  }

  /**
   * Mirrors another tab's removal of an operation. A missing `id` signals a logout.
   * @param {string} [id]
   * @param {Outcome} [outcome]
   */
  droppedElsewhere(id, outcome) {
    if (id === undefined) return this.clear();
    const item = this.#items.get(id);
    if (!item) this.#remember(id);
    else if (outcome?.receipt) this.#accept(item, outcome.receipt);
    else if (!item.isAccepted) this.#remove(item, outcome?.error && restoredError(outcome.error));
  }

  /** Removes all operations from this tab, without touching the storage. */
  clear() {
    for (const item of this.#items.values()) this.#remove(item);
    this.#discardErrors.clear();
  }

  /**
   * Triggers the delete for a discarded message that arrives late.
   * @param {import("./view.js").Frame} frame
   */
  onFrame({ type, from, id, to }) {
    const isOwn = type === "message" && from === this.#host.user() && to;
    const discard = isOwn && this.#discardOf({ id, to });
    if (discard) discard.dueAt = 0;
  }

  /**
   * Removes operations whose effect is already visible in the open chats.
   * @param {(operation: SavedMessage | SavedReaction) => boolean[]} areShown returns, for each open
   *   chat of the room, whether it reflects the operation
   * @param {boolean} isOnline
   */
  settle(areShown, isOnline) {
    this.#expire();
    for (const item of this.#items.values()) {
      const { operation, isAccepted, dueAt } = item;
      if (operation.type === "delete" || (operation.type && !isAccepted)) continue;
      const shown = areShown(operation);
      const isEverywhere = !shown.includes(false);
      if (isAccepted) {
        if (isEverywhere || (isOnline && dueAt <= this.#host.now())) this.#remove(item);
      } else if (isEverywhere && shown.length) {
        this.#drop(item, { receipt: { id: operation.id, status: "accepted" } });
      }
    }
  }

  /** Makes all operations due on a new connection, and attributes them to the connected user. */
  online() {
    const from = this.#host.user();
    for (const item of this.#inOrder()) {
      const { operation, isAccepted } = item;
      item.dueAt = isAccepted ? this.#host.now() + ACCEPTED_MS : 0;
      item.backoff.reset();
      // The user was unknown before the first connection, or the client is anonymous.
      if (operation.from !== from && !isAccepted) this.#save({ ...operation, from });
    }
  }

  /**
   * Shows pending messages as failed. They remain pending in storage for the next client to send.
   * @param {Failure} error
   */
  end(error) {
    this.#end = error;
    for (const { operation, caller } of this.#queued()) {
      this.#put(operation);
      caller?.reject(this.#unconfirmed(error));
    }
  }

  /** Returns when `settle` or `tick` must next be called while connected. */
  deadline() {
    const accepted = [...this.#items.values()].filter(({ isAccepted }) => isAccepted);
    return Math.min(
      ...accepted.map(({ dueAt }) => dueAt),
      ...this.#next().map(({ dueAt }) => Math.max(dueAt, this.#pausedUntil)),
    );
  }

  /** Sends the operations that are due. */
  tick() {
    for (const item of this.#next()) {
      if (Math.max(item.dueAt, this.#pausedUntil) > this.#host.now()) continue;
      item.isInFlight = true;
      item.dueAt = Infinity;
      // Save before sending, because the tab may close before the outcome is known.
      if (item.operation.type === "react" && item.operation.firstSentAt === undefined) {
        this.#save({ ...item.operation, firstSentAt: this.#host.date() });
      }
      this.#host.request(requestOf(item.operation), (error, receipt) => {
        item.isInFlight = false;
        if (this.#items.get(item.operation.id) !== item || item.isAccepted) return;
        if (error) return this.#failed(item, error);
        this.#accept(item, receipt);
        this.#storage?.dropUnsent(item.operation.id, { receipt });
      });
    }
  }

  /** Returns the head of each queue that has no operation in flight. */
  #next() {
    const pending = this.#queued().filter(({ operation }) => operation.type || !operation.error);
    const ids = new Set(pending.map(({ operation }) => operation.id));
    /**
     * There is one queue per room and operation type.
     * @type {Map<string, Item>}
     */
    const heads = new Map();
    for (const item of pending) {
      const { operation, isInFlight, dueAt } = item;
      // A reaction to an unsent message waits for that message.
      if (operation.type === "react" && ids.has(operation.target.id)) continue;
      const queue = `${typeOf(operation)} ${operation.to.room}`;
      const head = heads.get(queue);
      // Discards are unordered, and one that is waiting for a late message must not block the
      // others.
      const isSooner =
        operation.type === "delete" && head && !head.isInFlight && dueAt < head.dueAt;
      if (!head || isInFlight || isSooner) heads.set(queue, item);
    }
    return [...heads.values()].filter(({ isInFlight }) => !isInFlight);
  }

  /**
   * @param {Item} item
   * @param {Failure} error
   */
  #failed(item, error) {
    const now = this.#host.now();
    item.mayBeAccepted ||= !error.definite;
    if (this.#end) return;
    if (item.operation.type === "react" && !item.mayBeAccepted) {
      this.#save({ ...item.operation, firstSentAt: undefined });
    }
    // `closed` and `id_in_use` come from the client, not the node: it is closing, or another
    // attempt with this ID is pending.
    if (error.retry || error.code === "closed" || error.code === "id_in_use") {
      item.dueAt = now + (error.retryAfterMs ?? 0) + item.backoff.next(this.#host.random());
      return;
    }
    if (item.operation.type === "delete" && error.code === "not_found") {
      item.watchUntil ??= now + WATCH_MS;
      // A finite `dueAt` means that the message arrived while this attempt was in flight.
      if (item.dueAt < Infinity) return;
      item.dueAt = item.watchUntil;
      if (item.dueAt > now) return;
    }
    this.#reject(item, error);
  }

  /** Fails operations that are too old to send without the user's confirmation. */
  #expire() {
    for (const item of this.#items.values()) {
      const { operation, isInFlight, isAccepted } = item;
      const isOld = this.#host.date() - operation.ts > AGE_MAX_MS;
      if (!isOld || isInFlight || isAccepted || operation.type === "delete") continue;
      if (operation.type || !operation.error) {
        this.#reject(item, errorFromWire({ message: "possibly delivered, and too old to retry" }));
      }
    }
  }

  /**
   * @param {Item} item
   * @param {Receipt} receipt
   */
  #accept(item, receipt) {
    const { operation } = item;
    item.isAccepted = true;
    item.dueAt = this.#host.now() + ACCEPTED_MS;
    item.caller?.resolve(receipt);
    if (item.shown?.error) this.#put(operation);
    if (operation.type === "delete") return this.#remove(item);
    if (operation.type !== "react") return;
    // Earlier changes to the same reaction would otherwise reappear once this one is removed.
    for (const other of this.#sameReaction(operation)) {
      if (other.isAccepted && other !== item) this.#remove(other);
    }
  }

  /**
   * Handles a permanent failure. Messages are marked as failed, and other operations are dropped.
   * @param {Item} item
   * @param {Failure} error
   */
  #reject(item, error) {
    const { operation, mayBeAccepted } = item;
    error.definite &&= !mayBeAccepted;
    if (!operation.type) {
      return void this.#save({ ...operation, state: "failed", error: savedError(error) });
    }
    this.#remove(item, error);
    this.#storage?.dropUnsent(operation.id, { error: savedError(error) });
  }

  /**
   * Returns the common fields for a new operation. Throws if the outbox is full.
   * @param {keyof typeof OPERATIONS_MAX} type
   * @param {string} room
   */
  #create(type, room) {
    const count = this.#queued().filter(({ operation }) => typeOf(operation) === type).length;
    if (count >= OPERATIONS_MAX[type]) {
      throw new RingpostError("queue_full", `${count} ${type} requests are unsent`, {
        retry: true,
      });
    }
    return { from: this.#host.user(), id: newId(), to: { room }, ts: this.#nextTime() };
  }

  /**
   * Returns the timestamp for a new operation. Timestamps define the send order, so it is later
   * than all existing ones.
   */
  #nextTime() {
    const times = [...this.#items.values()].map(({ operation }) => operation.ts + 1);
    return Math.max(this.#host.date(), ...times);
  }

  /** Returns the items in an order on which all tabs agree. */
  #inOrder() {
    return [...this.#items.values()].sort(
      ({ operation: a }, { operation: b }) => a.ts - b.ts || (a.id < b.id ? -1 : 1),
    );
  }

  #queued() {
    return this.#inOrder().filter(({ isAccepted }) => !isAccepted);
  }

  /** @param {{id: string, to: {room: string}}} message */
  #discardOf({ id, to }) {
    return [...this.#items.values()].find(
      ({ operation: other }) =>
        other.type === "delete" && other.target === id && other.to.room === to.room,
    );
  }

  /** @param {SavedReaction} reaction */
  #sameReaction({ to, target, name }) {
    return this.#inOrder().filter(
      ({ operation: other }) =>
        other.type === "react" &&
        other.to.room === to.room &&
        other.name === name &&
        other.target.id === target.id &&
        other.target.from === target.from,
    );
  }

  /**
   * Returns an indefinite version of `error`, since the next client may still send the reaction.
   * @param {Failure} error
   */
  #unconfirmed(error) {
    return restoredError({ ...savedError(error), definite: false });
  }

  /**
   * Adds or replaces an operation in this tab.
   * @param {SavedOperation} operation
   */
  #put(operation) {
    /** @type {Item} */
    const item = this.#items.get(operation.id) ?? {
      operation,
      dueAt: 0,
      backoff: createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS),
    };
    item.operation = operation;
    if (!operation.type) {
      const { error: saved, ...message } = operation;
      const error = !item.isAccepted && (saved ? restoredError(saved) : this.#end);
      item.shown = error
        ? { ...message, state: "failed", error }
        : { ...message, state: "pending" };
    }
    this.#items.set(operation.id, item);
    return item;
  }

  /**
   * Adds or replaces an operation in all tabs.
   * @param {SavedOperation} operation
   */
  #save(operation) {
    const item = this.#put(operation);
    this.#storage?.saveUnsent(operation);
    return item;
  }

  /**
   * Removes an operation from this tab.
   * @param {Item} item
   * @param {Failure} [error]
   */
  #remove({ operation, caller }, error) {
    this.#items.delete(operation.id);
    this.#remember(operation.id);
    if (operation.type === "delete" && error && error.code !== "not_found") {
      const message = `cannot delete the discarded message ${operation.target}: ${error.message}`;
      this.#discardErrors.set(operation.to.room, restoredError({ ...error, message }));
    }
    caller?.reject(
      error ?? errorFromWire({ message: "removed from the outbox without an outcome" }),
    );
  }

  /**
   * Removes an operation from all tabs.
   * @param {Item} item
   * @param {Outcome} [outcome]
   */
  #drop(item, outcome) {
    this.#remove(item);
    this.#storage?.dropUnsent(item.operation.id, outcome);
  }

  /** @param {string} id */
  #remember(id) {
    const [oldest] = this.#removed.add(id);
    if (this.#removed.size > REMOVED_MAX) this.#removed.delete(oldest);
  }
}

/**
 * @param {SavedOperation} operation
 * @returns {import("./view.js").Frame}
 */
function requestOf(operation) {
  const { id, to } = operation;
  if (operation.type === "delete") {
    // A delete is permanent, so a retry after the dedupe window cannot undo a later change.
    return { type: "delete", to, target: operation.target, options: { id } };
  }
  if (operation.type === "react") {
    const { target, name, on, firstSentAt } = operation;
    // Before the first connection, an unsent message has no sender. `author` defaults to the user.
    const options = { id, author: target.from || undefined, on, firstSentAt };
    return { type: "react", to, target: target.id, name, options };
  }
  const { body, mentions, silent } = operation;
  return { type: "send", to, body, options: { id, mentions, silent } };
}
