// The user's conversations, with their last messages and counts.
//
// Each connection reads the list once, page by page, and shows each page as it arrives. From then
// on, live frames update the rows. If a frame is not enough, only its room is fetched again.

import { createBackoff } from "../backoff.js";
import { isReached, positionOf } from "../position.js";
import { byteLength, roomOf } from "../wire.js";
import { changed, isEntry, isLoss, keyOf, shownTo, targetOf } from "./entries.js";
import { previewOf } from "./preview.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Conversation} Conversation */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("../../index.d.ts").RoomList} RoomList */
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

/** The first page fills a screen. Later ones grow with the speed of the link, up to the nodes' limit. */
const PAGE_ROOMS_MIN = 25;
const PAGE_ROOMS_MAX = 1000;
/** Target duration of a page, because other replies wait behind it. */
const PAGE_MS = 1_000;
/** Pages grow to this size in any case: latency and throttling delay a small page just as much. */
const PAGE_BYTES = 64 * 1024;
/** The most rooms that a request may name. */
const NAMED_MAX = 100;
/** Backoff for rooms that are unavailable. */
const RETRY_MIN_MS = 200;
const RETRY_MAX_MS = 5_000;
/** Maximum size of `counted` and of `open`. A read position before those messages needs the node's count. */
const COUNTED_MAX = 256;
/** Maximum size of `#strangers`. The oldest is dropped, and costs one more lookup if it is still active. */
const STRANGERS_MAX = 4096;

/** Returns what a conversation adds to the user's total. @param {Conversation} conversation */
const alertsOf = ({ prefs, unread, mentions }) => ({ all: unread, mentions, none: 0 })[prefs.alerts];

/** @param {Conversation} conversation */
const activeAt = ({ last, added_ts: addedAt }) => last?.ts ?? addedAt ?? 0;

/** @param {Conversation} shown @param {Position} [top] @returns {Row} */
function rowOf(shown, top) {
  const { last, unread, mentions } = shown;
  const open = last?.state === "open" ? [last.offset] : [];
  return { shown, top, counted: new Map(), older: unread, olderMentions: mentions, olderUpTo: top?.offset ?? 0, open };
}

export class List extends View {
  /** @type {Map<string, Row>} */
  #rows = new Map();
  /** Rooms of which the user is not a member, such as those that the client has only joined. @type {Set<string>} */
  #strangers = new Set();
  /** Rooms to fetch again, and when. @type {Map<string, number>} */
  #refreshAt = new Map();
  /** The rooms that are to be verified share this time, and so one request. */
  #verifyAt = 0;
  #retry = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  /** The request for the next page, if there is one. @type {{limit: number, after: string} | undefined} */
  #nextPage;
  /** Rooms that were known before the current pass over the pages, and are not in it so far. @type {Set<string>} */
  #unconfirmed = new Set();
  /** What the rooms on later pages add to the user's total. */
  #unreadAhead = 0;
  /** Rooms whose owners have not answered. @type {string[]} */
  unavailable = [];
  /** All pages have been read on this connection. */
  #isComplete = false;
  /** All pages have been read on some connection. */
  #isFromNode = false;

  /** Returns the conversations, the most recently active first. */
  all() {
    const all = [...this.#rows.values()].map(({ shown }) => shown);
    return all.sort((one, other) => activeAt(other) - activeAt(one) || (one.room < other.room ? -1 : 1));
  }

  /** Returns the user's total, including rooms that are not loaded yet. */
  unread() {
    return [...this.#rows.values()].reduce((sum, { shown }) => sum + alertsOf(shown), this.#unreadAhead);
  }

  /** @param {boolean} hasEnded */
  status(hasEnded) {
    const status = super.status(hasEnded);
    return status === "live" && !this.#isComplete ? "stale" : status;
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
    this.#unreadAhead = 0;
    this.isLoaded = false;
    this.version += 1;
  }

  start() {
    // These rows have missed frames, and cannot follow new ones until they are fetched again.
    for (const row of this.#rows.values()) row.top = undefined;
    this.#isComplete = false;
    super.start();
  }

  /** Begins a pass over the pages. @returns {import("./view.js").Job} */
  *load() {
    const page = yield* this.#fetchPage({ limit: PAGE_ROOMS_MIN });
    this.#strangers.clear();
    this.#refreshAt.clear();
    this.#unconfirmed = new Set([...this.#rows.keys(), ...this.unavailable]);
    this.#addPage(page);
    // A single page is the whole list as of one moment.
    if (!page.next) for (const room of this.#unconfirmed) this.#remove(room);
    this.#checkComplete();
  }

  extensionAt() {
    let first = this.#nextPage ? 0 : Infinity;
    for (const at of this.#refreshAt.values()) first = Math.min(first, at);
    return first;
  }

  /** Fetches the next page, and the rooms that are due. @returns {import("./view.js").Job} */
  *extension() {
    const page = this.#nextPage && (yield* this.#fetchPage(this.#nextPage));
    const due = [...this.#refreshAt].filter(([, at]) => at <= this.host.now());
    const only = due.slice(0, NAMED_MAX).map(([room]) => room);
    const named = only.length ? yield { type: "rooms", only } : undefined;
    // Rows are replaced only after the last reply. Until the frames that came meanwhile are applied
    // again, they may be older than the rows that they replace.
    if (page) this.#addPage(page);
    if (named) this.#add(named, only);
    this.#checkComplete();
  }

  /**
   * Requests a page, and sizes the next one by its duration and size.
   * @param {{limit: number, after?: string}} request
   * @returns {Generator<Frame, RoomList & {limit: number}, RoomList>}
   */
  *#fetchPage(request) {
    const askedAt = this.host.now();
    const page = yield { type: "rooms", ...request };
    const byTime = PAGE_MS / (this.host.now() - askedAt);
    const bySize = PAGE_BYTES / byteLength(JSON.stringify(page));
    const limit = request.limit * Math.min(Math.max(byTime, bySize), 4);
    return { ...page, limit: Math.round(Math.min(Math.max(limit, PAGE_ROOMS_MIN), PAGE_ROOMS_MAX)) };
  }

  /** @param {RoomList & {limit: number}} page */
  #addPage(page) {
    const { next: after, limit, unread } = page;
    this.#add(page);
    this.#nextPage = after ? { limit, after } : undefined;
    this.#unreadAhead = after ? Math.max(unread - (this.unread() - this.#unreadAhead), 0) : 0;
    // A room is on no page if the user has left it, but also if it has moved to the front meanwhile.
    if (!after) for (const room of this.#unconfirmed) this.#refreshAt.set(room, 0);
  }

  /** @param {RoomList} reply @param {string[]} [named] the rooms that were asked for by name */
  #add({ rooms, unavailable = [] }, named = []) {
    const found = new Set([...rooms.map(({ room }) => room), ...unavailable]);
    for (const room of named) if (!found.has(room)) this.#remove(room);
    for (const room of found) this.#settle(room);
    for (const { top, start, last, ...fields } of rooms) {
      this.#rows.set(fields.room, rowOf(last ? { ...fields, last: shownTo(last, this.host.user()) } : fields, top));
    }
    const retryAt = unavailable.length && this.host.now() + this.#retry.next(this.host.random());
    for (const room of unavailable) {
      // What was known of such a room is better than a list in which it comes and goes.
      const row = this.#rows.get(room);
      if (row) row.top = undefined;
      this.#refreshAt.set(room, retryAt);
    }
    this.unavailable = [...this.unavailable, ...unavailable];
    if (!this.unavailable.length) this.#retry.reset();
  }

  /** Forgets all open questions about a room, because the node has answered them. @param {string} room */
  #settle(room) {
    this.#refreshAt.delete(room);
    this.#unconfirmed.delete(room);
    this.#strangers.delete(room);
    if (this.unavailable.includes(room)) this.unavailable = this.unavailable.filter((other) => other !== room);
  }

  /** Records that the user is not a member of a room. @param {string} room */
  #remove(room) {
    this.#settle(room);
    this.#rows.delete(room);
    this.#strangers.add(room);
    const [oldest] = this.#strangers;
    if (this.#strangers.size > STRANGERS_MAX) this.#strangers.delete(oldest);
    this.#checkComplete();
    this.version += 1;
  }

  #checkComplete() {
    if (!this.#nextPage && !this.#unconfirmed.size) this.#isComplete = this.#isFromNode = true;
  }

  /** Has a room fetched again, by default immediately. @param {string} room */
  #refresh(room, at = 0) {
    // An unavailable room keeps its backoff.
    if (this.#strangers.has(room) || this.unavailable.includes(room)) return;
    this.#refreshAt.set(room, Math.min(this.#refreshAt.get(room) ?? at, at));
  }

  /** Has a room's counts compared with the node's later. @param {string} room */
  verifyRoom(room) {
    if (this.#verifyAt <= this.host.now()) this.#verifyAt = this.host.now() + this.verifyMs;
    this.#refresh(room, this.#verifyAt);
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, member, alerts, data } = frame;
    const name = isEntry(frame) ? roomOf(/** @type {any} */ (frame)) : frame.room;
    const row = this.#rows.get(name);
    const isOwn = user === this.host.user();
    if (name === undefined) {
      // Events of any room may be missing.
      if (isLoss(frame)) this.invalidate();
    } else if (type === "member" && isOwn) {
      if (!member) return this.#remove(name);
      this.#strangers.delete(name);
      this.#refresh(name);
    } else if (isLoss(frame)) {
      if (row) row.top = undefined;
      this.#refresh(name);
    } else if (isEntry(frame) || type === "room" || type === "prefs" || (type === "read" && isOwn)) {
      // The pages lack a room that moves to the front while they are read.
      if (!row) this.#refresh(name);
      else if (isEntry(frame)) this.#entry(row, frame);
      else if (type === "read") this.#read(row, /** @type {Position} */ (positionOf(frame)));
      // These have no position. One that is older than the row is followed by the newer one.
      else this.#show(row, type === "room" ? { data } : { prefs: { alerts, data } });
    }
  }

  /** @param {Row} row @param {Frame} entry */
  #entry(row, entry) {
    if (entry.epoch !== row.top?.epoch) {
      // The room has another owner, perhaps after a loss.
      row.top = undefined;
      return this.#refresh(row.shown.room);
    }
    if (isReached(row.top, entry)) return;
    row.top = positionOf(entry);
    if (entry.type === "message") return this.#message(row, shownTo(entry, this.host.user()));
    let { last } = row.shown;
    if (last && keyOf(last) === targetOf(entry)) {
      // A preview that is cut takes no appends, but the node's may get its first text from them.
      if (last.truncated && entry.type === "appended") this.verifyRoom(row.shown.room);
      last = previewOf(changed(/** @type {any} */ (last), entry, this.host.user()));
    }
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
      if (state === "deleted" && mayBeOlder && !counted) this.#refresh(row.shown.room);
      return;
    }
    this.verifyRoom(row.shown.room);
    if (wasOpen) this.#count(row, message, at);
    else if (counted) counted.isMention = this.#isMention(message);
    // Only the node knows whether and where a message has ended that was not seen open, because a `changed` may also stand for a
    // reaction. An edit rarely ends one, but it may change the mentions of a message that is not counted here.
    const mayMention = mayBeOlder && !counted && (row.olderMentions || this.#isMention(message));
    if (wasOpen ? reactions : state !== "edited" || mayMention) this.#refresh(row.shown.room);
  }

  /** @param {Row} row @param {StoredMessage} message */
  #message(row, message) {
    const { epoch, offset, state, silent } = message;
    let { read } = row.shown;
    this.verifyRoom(row.shown.room);
    if (state === "open") row.open = [...row.open.slice(1 - COUNTED_MAX), offset];
    if (this.#isNews(message)) this.#count(row, message, offset);
    // An own message moves the read position without an event, if it is not silent and nothing is unread.
    else if (message.from === this.host.user() && !silent && !row.shown.unread && offset > read.offset) read = { epoch, offset };
    this.#show(row, silent ? { read } : { read, last: previewOf(message) });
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
    if (!isKnown || (row.older && read.offset < row.olderUpTo)) return this.#refresh(row.shown.room);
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
