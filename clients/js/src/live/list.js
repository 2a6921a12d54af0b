// The user's conversations, with their last messages and counts.

import { isReached, positionOf } from "../position.js";
import { roomOf } from "../wire.js";
import { changed, isEntry, isLoss, keyOf, shownTo, targetOf } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Conversation} Conversation */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("../../index.d.ts").StoredMessage} StoredMessage */
/** @typedef {import("./view.js").Frame} Frame */
/**
 * A conversation and how its count came about.
 * - `top`: `shown` has all entries up to here. Missing while it cannot follow them
 * - `counted`: the newest unread messages, by their offsets. Each is unread `from` an offset on: that of its end if it was open
 * - `older`, `olderMentions`: the number of further unread messages, which are at `olderUpTo` or before, and of those that mention the user
 * - `open`: the offsets of the last messages that were seen open
 * @typedef {{
 *   shown: Conversation, top?: Position, counted: Map<number, {from: number, isMention: boolean}>, older: number,
 *   olderMentions: number, olderUpTo: number, open: number[],
 * }} Row
 */

/** The longest page that nodes allow. */
const PAGE_ROOMS = 1000;
/** Maximum size of `counted` and of `open`. A read position before those messages needs the node's count. */
const COUNTED_MAX = 256;
/** A room that this many loads have not found is no conversation. */
const SEARCHES_MAX = 4;

/** Returns what a conversation adds to the user's total. @param {Conversation} conversation */
export const alertsOf = ({ prefs, unread, mentions }) => ({ all: unread, mentions, none: 0 })[prefs.alerts];

/** @param {Conversation} shown @param {Position} [top] @returns {Row} */
function rowOf(shown, top) {
  const { last, unread, mentions } = shown;
  const open = last?.state === "open" ? [last.offset] : [];
  return { shown, top, counted: new Map(), older: unread, olderMentions: mentions, olderUpTo: top?.offset ?? 0, open };
}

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
  /** The rows are the node's, not those of the storage. */
  #isFromNode = false;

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
    return this.#isFromNode && !this.#rows.has(room) && !this.unavailable.includes(room);
  }

  /** Shows what an earlier page has saved, unless the node has answered first. @param {readonly Conversation[]} rooms */
  restore(rooms) {
    if (this.isLoaded) return;
    this.#rows = new Map(rooms.map((shown) => [shown.room, rowOf(shown)]));
    this.isLoaded = true;
    this.version += 1;
  }

  /** Forgets what `restore` has brought. */
  clear() {
    this.#rows.clear();
    this.isLoaded = false;
    this.version += 1;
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
        rows.set(fields.room, rowOf(last ? { ...fields, last: shownTo(last, this.host.user()) } : fields, top));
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
    this.#isFromNode = true;
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, member, alerts, data } = frame;
    const name = isEntry(frame) ? roomOf(/** @type {any} */ (frame)) : frame.room;
    const row = this.#rows.get(name);
    if (isLoss(frame)) {
      if (row) row.top = undefined;
      this.invalidate();
    } else if (isEntry(frame)) {
      if (row) this.#entry(row, frame);
      else if (name !== undefined) this.#stranger(name);
    } else if (type === "room" || type === "prefs") {
      // These have no position. One that is older than the list is followed by the newer one.
      if (row) this.#show(row, type === "room" ? { data } : { prefs: { alerts, data } });
      else this.#stranger(name);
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
    if (entry.type === "message") return this.#message(row, shownTo(entry, this.host.user()));
    let { last } = row.shown;
    if (last && keyOf(last) === targetOf(entry)) last = changed(/** @type {any} */ (last), entry, this.host.user());
    if (entry.message) this.#changed(row, entry.message, entry.offset);
    this.#show(row, last && { last });
  }

  /** Counts a message again after a `changed`. @param {Row} row @param {StoredMessage} message @param {number} at the offset of the change */
  #changed(row, message, at) {
    const { offset, state, reactions } = message;
    const [counted, wasOpen] = [row.counted.get(offset), row.open.includes(offset)];
    const mayBeOlder = row.older && offset <= row.olderUpTo;
    if (state !== "open") row.open = row.open.filter((open) => open !== offset);
    if (!this.#isNews(message)) {
      row.counted.delete(offset);
      if (state === "deleted" && mayBeOlder && !counted) this.invalidate();
      return;
    }
    this.verify();
    if (wasOpen) this.#count(row, message, at);
    else if (counted) counted.isMention = this.#isMention(message);
    // Only the node knows whether and where a message has ended that was not seen open, because a `changed` may also stand for a
    // reaction. An edit rarely ends one, but it may change the mentions of a message that is not counted here.
    const mayMention = mayBeOlder && !counted && (row.olderMentions || this.#isMention(message));
    if (wasOpen ? reactions : state !== "edited" || mayMention) this.invalidate();
  }

  /** @param {Row} row @param {StoredMessage} message */
  #message(row, message) {
    const { epoch, offset, state, silent } = message;
    let { read } = row.shown;
    this.verify();
    if (state === "open") row.open = [...row.open.slice(1 - COUNTED_MAX), offset];
    if (this.#isNews(message)) this.#count(row, message, offset);
    // An own message moves the read position without an event, if it is not silent and nothing is unread.
    else if (message.from === this.host.user() && !silent && !row.shown.unread && offset > read.offset) read = { epoch, offset };
    this.#show(row, silent ? { read } : { read, last: message });
  }

  /** Returns whether a message is unread until the user reads it. @param {StoredMessage} message */
  #isNews({ from, state, silent }) {
    return from !== this.host.user() && !silent && state !== "open" && state !== "deleted";
  }

  /** @param {StoredMessage} message */
  #isMention({ mentions = [] }) {
    return mentions.includes(this.host.user());
  }

  /** Counts a message as unread, from an offset on. @param {Row} row @param {StoredMessage} message @param {number} from */
  #count(row, message, from) {
    if (from > row.shown.read.offset) row.counted.set(message.offset, { from, isMention: this.#isMention(message) });
    if (row.counted.size <= COUNTED_MAX) return;
    const [[offset, oldest]] = row.counted;
    row.counted.delete(offset);
    row.older += 1;
    row.olderMentions += +oldest.isMention;
    row.olderUpTo = oldest.from;
  }

  /** @param {Row} row @param {Position} read */
  #read(row, read) {
    const { last } = row.shown;
    if (isReached(row.shown.read, read)) return;
    const isKnown = read.epoch === row.top?.epoch || (row.top && isReached(last, read));
    if (!isKnown || (row.older && read.offset < row.olderUpTo)) return this.invalidate();
    if (read.offset <= row.shown.read.offset) return;
    row.older = row.olderMentions = 0;
    for (const [message, { from }] of row.counted) if (from <= read.offset) row.counted.delete(message);
    this.#show(row, { read });
  }

  /** Replaces what is shown of a conversation, if that changes. @param {Row} row @param {Partial<Conversation>} [fields] */
  #show(row, fields) {
    const mentions = row.olderMentions + [...row.counted.values()].filter(({ isMention }) => isMention).length;
    const changes = { ...fields, unread: row.older + row.counted.size, mentions };
    if (Object.entries(changes).every(([name, value]) => row.shown[/** @type {keyof Conversation} */ (name)] === value)) return;
    row.shown = { ...row.shown, ...changes };
    this.version += 1;
  }
}
