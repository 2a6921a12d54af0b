// The user's conversations, with their last messages and counts.

import { isReached, positionOf } from "../position.js";
import { roomOf, untyped } from "../wire.js";
import { changed, isEntry, isLoss, keyOf, targetOf } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Conversation} Conversation */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("./view.js").Frame} Frame */
/**
 * A conversation and how its count came about.
 * - `top`: `shown` has all entries up to here. Missing while it cannot follow them
 * - `counted`: the newest unread messages, by their offsets. Each has the offset from which it is unread: that of its end if it was open
 * - `older`: the number of further unread messages, which are at `olderUpTo` or before
 * - `open`: the offsets of the last messages that were seen open
 * @typedef {{shown: Conversation, top?: Position, counted: Map<number, number>, older: number, olderUpTo: number, open: number[]}} Row
 */

/** The longest page that nodes allow. */
const PAGE_ROOMS = 1000;
/** Maximum size of `counted` and of `open`. A read position before those messages needs the node's count. */
const COUNTED_MAX = 256;
/** A room that this many loads have not found is no conversation. */
const SEARCHES_MAX = 4;

export class List extends View {
  /** @type {Map<string, Row>} */
  #rows = new Map();
  /**
   * Rooms that were not in the list when a frame of them came, as those that the client has only joined. Each has the
   * number of loads that have looked for it.
   * @type {Map<string, number>}
   */
  #strangers = new Map();
  /** Rooms whose owners have not answered. @type {string[]} */
  unavailable = [];
  isLoaded = false;

  /** Returns the conversations, the newest last message first. */
  all() {
    const all = [...this.#rows.values()].map(({ shown }) => shown);
    return all.sort((one, other) => (other.last?.ts ?? 0) - (one.last?.ts ?? 0));
  }

  /** @param {string} room */
  get(room) {
    return this.#rows.get(room)?.shown;
  }

  /** Returns whether the user is certainly not a member of a room. @param {string} room */
  lacks(room) {
    return this.isLoaded && !this.#rows.has(room) && !this.unavailable.includes(room);
  }

  start() {
    this.#strangers.clear();
    super.start();
  }

  /** @returns {import("./view.js").Job} */
  *load() {
    /** @type {Map<string, Row>} */
    const rows = new Map();
    const unavailable = new Set();
    let page;
    do {
      page = /** @type {import("../../index.d.ts").RoomList} */ (yield { type: "rooms", limit: PAGE_ROOMS, after: page?.next });
      for (const { top, start, last, ...fields } of page.rooms) {
        const shown = last ? { ...fields, last: untyped(last) } : fields;
        const open = last?.state === "open" ? [last.offset] : [];
        rows.set(fields.room, { shown, top, counted: new Map(), older: fields.unread, olderUpTo: top.offset, open });
        this.#strangers.delete(fields.room);
      }
      for (const room of page.unavailable ?? []) unavailable.add(room);
    } while (page.next);
    this.unavailable = [...unavailable].filter((room) => !rows.has(room));
    // What was known of such a room is better than a list in which it comes and goes.
    for (const room of this.unavailable) {
      const row = this.#rows.get(room);
      if (row) rows.set(room, { ...row, top: undefined });
      this.invalidate();
    }
    for (const [room, loads] of this.#strangers) this.#strangers.set(room, loads + 1);
    this.#rows = rows;
    this.isLoaded = true;
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, member } = frame;
    const name = isEntry(frame) ? roomOf(/** @type {any} */ (frame)) : frame.room;
    const row = this.#rows.get(name);
    if (isLoss(frame)) {
      if (row) row.top = undefined;
      this.invalidate();
    } else if (isEntry(frame)) {
      if (row) this.#entry(row, frame);
      else if (name !== undefined) this.#stranger(name);
    } else if (user !== this.host.user()) return;
    else if (type === "member") {
      if (!member) this.version += +this.#rows.delete(name);
      this.invalidate();
    } else if (type === "read" && row) this.#read(row, /** @type {Position} */ (positionOf(frame)));
    else if (type === "read") this.#stranger(name);
  }

  /** A list of several pages lacks a room that moves to its front meanwhile. @param {string} name */
  #stranger(name) {
    const loads = this.#strangers.get(name) ?? 0;
    this.#strangers.set(name, loads);
    if (loads < SEARCHES_MAX) this.invalidate();
    else this.verify();
  }

  /** @param {Row} row @param {Frame} entry */
  #entry(row, entry) {
    if (entry.epoch !== row.top?.epoch) {
      // The room has another owner, perhaps after a loss.
      row.top = undefined;
      return this.invalidate();
    }
    if (isReached(row.top, entry)) return;
    row.top = positionOf(entry);
    if (entry.type === "message") return this.#message(row, untyped(entry));
    let { last } = row.shown;
    if (last && keyOf(last) === targetOf(entry)) last = changed(last, entry);
    const { offset, state = "complete", from } = entry.message ?? { state: "open" };
    if (state === "deleted") {
      if (row.older && offset <= row.olderUpTo) this.invalidate();
      row.counted.delete(offset);
    } else if (state !== "open" && from !== this.host.user()) {
      // An edit also ends an open message. Only the node knows whether it has, unless the message was seen open.
      if (state !== "edited" || row.open.includes(offset)) this.#count(row, offset, entry.offset);
      this.verify();
    }
    if (state !== "open") row.open = row.open.filter((open) => open !== offset);
    this.#show(row, last && { last });
  }

  /** @param {Row} row @param {import("../../index.d.ts").StoredMessage} message */
  #message(row, message) {
    const { epoch, offset, state } = message;
    let { read } = row.shown;
    this.verify();
    if (state === "open") row.open = [...row.open.slice(1 - COUNTED_MAX), offset];
    if (message.from === this.host.user()) {
      // It moves the read position without an event, if nothing is unread.
      if (!row.shown.unread && offset > read.offset) read = { epoch, offset };
    } else if (state !== "open" && state !== "deleted") this.#count(row, offset, offset);
    this.#show(row, { read, last: message });
  }

  /** Counts a message as unread, from an offset on. @param {Row} row @param {number} message its offset @param {number} from */
  #count(row, message, from) {
    row.counted.delete(message);
    if (from > row.shown.read.offset) row.counted.set(message, from);
    if (row.counted.size <= COUNTED_MAX) return;
    const [[oldest, oldestFrom]] = row.counted;
    row.counted.delete(oldest);
    row.older += 1;
    row.olderUpTo = oldestFrom;
  }

  /** @param {Row} row @param {Position} read */
  #read(row, read) {
    const { last } = row.shown;
    if (isReached(row.shown.read, read)) return;
    const isKnown = read.epoch === row.top?.epoch || (row.top && isReached(last, read));
    if (!isKnown || (row.older && read.offset < row.olderUpTo)) return this.invalidate();
    if (read.offset <= row.shown.read.offset) return;
    row.older = 0;
    for (const [message, from] of row.counted) if (from <= read.offset) row.counted.delete(message);
    this.#show(row, { read });
  }

  /** Replaces what is shown of a conversation, if that changes. @param {Row} row @param {Partial<Conversation>} [fields] */
  #show(row, fields) {
    const [before, now] = [row.shown, { ...row.shown, ...fields, unread: row.older + row.counted.size }];
    if (before.last === now.last && before.read === now.read && before.unread === now.unread) return;
    row.shown = now;
    this.version += 1;
  }
}
