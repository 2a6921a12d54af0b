// Buffers messages until the application consumes them, tracks the inbox position, and batches
// cumulative acks.

import { advance } from "./position.js";
import { Seen } from "./seen.js";

/** @typedef {import("../index.d.ts").Position} Position */
/** @typedef {import("../index.d.ts").Message} Message */
/**
 * A message or change waiting to be consumed.
 * - `name`: the event name
 * - `position`: the inbox position reached by consuming this item
 * - `ackable`: whether that position must be acknowledged
 * - `dropped`: the application no longer wants this item
 * @typedef {{
 *   name: string,
 *   message: {stream: string},
 *   position?: Position,
 *   ackable?: boolean,
 *   done?: boolean,
 *   dropped?: boolean,
 * }} Item
 */

/** How long to delay an ack so that it can cover more messages. */
const ACK_DELAY_MS = 100;
/** An ack is sent immediately once it covers this many messages. */
const ACK_MESSAGES = 64;

export class Inbox {
  /** @type {Item[]} */
  #buffer = [];
  #seen;
  /** Deduplicates messages outside the inbox, except for the stored messages of joined rooms. */
  #seenElsewhere;
  #autoAck;
  #now;
  /**
   * The position to acknowledge next.
   * @type {Position | undefined}
   */
  #nextAck;
  #unackedCount = 0;
  /**
   * The last ack sent.
   * @type {Position | undefined}
   */
  #lastAck;
  /** When the next ack is due. */
  ackAt = Infinity;
  /**
   * Everything up to this position has been received.
   * @type {Position | undefined}
   */
  arrived;
  /**
   * Everything up to this position has been consumed.
   * @type {Position | undefined}
   */
  consumed;

  /**
   * @param {import("./options.js").Settings} settings
   * @param {() => number} now
   */
  constructor({ seenMax, resume, autoAck }, now) {
    this.#seen = new Seen(seenMax);
    this.#seenElsewhere = new Seen(seenMax);
    this.#autoAck = autoAck;
    this.#now = now;
    this.arrived = this.consumed = resume;
  }

  /** Number of buffered items. */
  get size() {
    return this.#buffer.length;
  }

  /**
   * Records that everything up to `position` has been received.
   * @param {Position} position
   * @param {boolean} [ackable]
   */
  advanceTo(position, ackable = false) {
    this.arrived = advance(this.arrived, position);
    const last = this.#buffer.at(-1);
    if (!last) return this.#consumeTo(this.arrived, ackable);
    // The position counts as consumed only once the items buffered ahead of it are.
    last.position = this.arrived;
    last.ackable ||= ackable;
  }

  /**
   * Records any message other than a stored one from a joined room. Returns `false` if it is a
   * duplicate.
   * @param {Message} message
   */
  isNew({ stream, from, id }) {
    return (stream === "inbox" ? this.#seen : this.#seenElsewhere).add(stream, from, id);
  }

  /**
   * Buffers a new message or change.
   * @param {Item["message"]} message
   * @param {string} name
   */
  add(message, name) {
    /** @type {Item} */
    const item = { name, message, position: this.arrived };
    this.#buffer.push(item);
    return item;
  }

  /**
   * Marks an item as consumed or dropped. Items can finish out of order, so the position only
   * advances past a contiguous prefix.
   * @param {Item} item
   */
  done(item) {
    item.done = true;
    while (this.#buffer[0]?.done) {
      const { position, ackable } = /** @type {Item} */ (this.#buffer.shift());
      this.#consumeTo(position, ackable);
    }
  }

  /**
   * Drops all buffered items of a stream.
   * @param {string} stream
   */
  dropStream(stream) {
    for (const item of [...this.#buffer]) {
      if (item.message.stream !== stream) continue;
      item.dropped = true;
      this.done(item);
    }
  }

  /**
   * @param {Position} [position]
   * @param {boolean} [ackable]
   */
  #consumeTo(position, ackable) {
    this.consumed = position ?? this.consumed;
    if (ackable && this.consumed && this.#autoAck) this.ack(this.consumed);
  }

  /**
   * Schedules an ack of everything up to `position`.
   * @param {Position} position
   */
  ack(position) {
    this.#nextAck = advance(this.#nextAck, position);
    this.#unackedCount += 1;
    this.ackAt = Math.min(
      this.ackAt,
      this.#now() + (this.#unackedCount < ACK_MESSAGES ? ACK_DELAY_MS : 0),
    );
  }

  /** Returns the position to ack, and marks it as sent. */
  takeAck() {
    const position = this.#nextAck;
    this.#lastAck = position ?? this.#lastAck;
    this.#nextAck = undefined;
    this.#unackedCount = 0;
    this.ackAt = Infinity;
    return position;
  }

  /** Reschedules the last ack, which may have been lost with the previous connection. */
  resendAck() {
    this.#nextAck ??= this.#lastAck;
    if (this.#nextAck) this.ackAt = this.#now();
  }
}
