// Messages that wait for the program, the positions of the inbox, and cumulative acks.

import { further } from "./position.js";
import { Seen } from "./seen.js";

/** @typedef {import("../index.d.ts").Position} Position */
/** @typedef {import("../index.d.ts").Message} Message */
/**
 * A message or a change for the program.
 * - `name`: the name of its event
 * - `position`: the inbox position that the program reaches with this message
 * - `ackable`: whether this position has to be acked
 * - `dropped`: the program no longer wants the message
 * @typedef {{
 *   name: string, message: {stream: string}, position?: Position, ackable?: boolean, done?: boolean, dropped?: boolean,
 * }} Item
 */

/** An ack waits this long, so that it can cover more messages. */
const ACK_DELAY_MS = 100;
/** An ack for this many messages is sent at once. */
const ACK_MESSAGES = 64;

export class Inbox {
  /** @type {Item[]} */
  #waiting = [];
  #seen;
  /** Messages that are neither in the inbox nor in a joined room. */
  #seenElsewhere;
  #isAutomatic;
  #now;
  /** The next ack, and the number of messages since the last one. @type {Position | undefined} */
  #wanted;
  #wants = 0;
  /** The last ack. @type {Position | undefined} */
  #sent;
  /** Time of the next ack. */
  ackAt = Infinity;
  /** @type {Position | undefined} */
  arrived;
  /** @type {Position | undefined} */
  handed;

  /** @param {import("./options.js").Settings} settings @param {() => number} now */
  constructor({ seenMax, resume, autoAck }, now) {
    this.#seen = new Seen(seenMax);
    this.#seenElsewhere = new Seen(seenMax);
    this.#isAutomatic = autoAck;
    this.#now = now;
    this.arrived = this.handed = resume;
  }

  /** Number of waiting messages. */
  get size() {
    return this.#waiting.length;
  }

  /** Records that everything before this position has arrived. @param {Position} position @param {boolean} [ackable] */
  adopt(position, ackable = false) {
    this.arrived = further(this.arrived, position);
    const last = this.#waiting.at(-1);
    if (!last) return this.#hand(this.arrived, ackable);
    last.position = this.arrived;
    last.ackable ||= ackable;
  }

  /** Remembers a message that is not of a joined room. Returns `false` for a repeat. @param {Message} message */
  isNew({ stream, from, id }) {
    return (stream === "inbox" ? this.#seen : this.#seenElsewhere).add(stream, from, id);
  }

  /** Adds a new message or change. @param {Item["message"]} message @param {string} name */
  add(message, name) {
    /** @type {Item} */
    const item = { name, message, position: this.arrived };
    this.#waiting.push(item);
    return item;
  }

  /** Marks a message as taken or unwanted. @param {Item} item */
  done(item) {
    item.done = true;
    while (this.#waiting[0]?.done) {
      const { position, ackable } = /** @type {Item} */ (this.#waiting.shift());
      this.#hand(position, ackable);
    }
  }

  /** Drops the waiting messages of a stream. @param {string} stream */
  forget(stream) {
    for (const item of [...this.#waiting]) {
      if (item.message.stream !== stream) continue;
      item.dropped = true;
      this.done(item);
    }
  }

  /** @param {Position} [position] @param {boolean} [ackable] */
  #hand(position, ackable) {
    this.handed = position ?? this.handed;
    if (ackable && this.handed && this.#isAutomatic) this.ack(this.handed);
  }

  /** Schedules an ack of everything up to this position. @param {Position} position */
  ack(position) {
    this.#wanted = further(this.#wanted, position);
    this.#wants += 1;
    this.ackAt = Math.min(this.ackAt, this.#now() + (this.#wants < ACK_MESSAGES ? ACK_DELAY_MS : 0));
  }

  /** Returns the position to ack, and marks it as sent. */
  takeAck() {
    const wanted = this.#wanted;
    this.#sent = wanted ?? this.#sent;
    this.#wanted = undefined;
    this.#wants = 0;
    this.ackAt = Infinity;
    return wanted;
  }

  /** Schedules the last ack again, because the lost connection may not have delivered it. */
  repeatAck() {
    this.#wanted ??= this.#sent;
    if (this.#wanted) this.ackAt = this.#now();
  }
}
