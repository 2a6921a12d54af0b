// The room list: the user's conversations with their last messages and unread counts.
//
// The list is read page by page, and each page is shown as it arrives. After that, live frames keep
// the rows up to date. If a frame does not carry enough information, only the affected room is
// refetched. After a reconnect, so are only the rooms that have changed.

import { createBackoff } from "../backoff.js";
import { hasReached, positionOf } from "../position.js";
import { changedRooms, sumsOf } from "../tags.js";
import { byteLength, roomOf } from "../wire.js";
import { applyChange, isEntry, isLoss, keyOf, targetOf, toSnapshot } from "./entries.js";
import { previewOf } from "./preview.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Conversation} Conversation */
/** @typedef {import("../../index.d.ts").Position} Position */
/**
 * @typedef {Omit<import("../../index.d.ts").RoomList, "rooms"> & {
 *   rooms: (import("../../index.d.ts").RoomList["rooms"][number] & {tag?: number})[],
 *   changed?: import("../tags.js").Difference,
 * }} Page
 */
/** @typedef {import("../../index.d.ts").StoredMessage} StoredMessage */
/** @typedef {import("./view.js").Frame} Frame */
/**
 * A conversation, and the state needed to maintain its unread counts.
 * - `shown`: the conversation as it appears in snapshots
 * - `top`: `shown` reflects all entries up to this position. Absent while the row is out of sync
 * - `listed`: the `tag` and `top` that the node sent. Absent once a frame has affected the row
 * - `counted`: the newest unread messages, by offset. `from` is the offset at which each became
 *   unread, which for an open message is where it ended
 * - `older`: number of additional unread messages, all at or before `olderUpTo`
 * - `olderMentions`: how many of the `older` messages mention the user
 * - `open`: offsets of the most recent messages that were open when last seen
 * @typedef {{
 *   shown: Conversation,
 *   top?: Position,
 *   listed?: {tag: number, top: Position},
 *   counted: Map<number, {from: number, isMention: boolean}>,
 *   older: number,
 *   olderMentions: number,
 *   olderUpTo: number,
 *   open: number[],
 * }} Row
 */

/**
 * The first page is enough to fill a screen. Later pages grow with the link speed, up to the nodes'
 * limit.
 */
const PAGE_ROOMS_MIN = 25;
const PAGE_ROOMS_MAX = 1000;
/** Target transfer time per page, since other replies queue behind it. */
const PAGE_MS = 1_000;
/**
 * Pages always grow to at least this size, because latency and throttling delay smaller pages just
 * as much.
 */
const PAGE_BYTES = 64 * 1024;
/** Maximum number of rooms that one request can fetch by name. */
const NAMED_MAX = 100;
/** Backoff bounds for unavailable rooms and partial lists. */
const RETRY_MIN_MS = 200;
const RETRY_MAX_MS = 5_000;
/**
 * Maximum size of `counted` and `open`. If the read position moves to before the tracked messages,
 * the count is refetched from the node.
 */
const COUNTED_MAX = 256;
/**
 * Maximum size of `#nonMemberRooms`. The oldest entry is evicted, which costs one extra lookup if
 * that room is still active.
 */
const NON_MEMBER_ROOMS_MAX = 4096;

/**
 * Returns a conversation's contribution to the user's unread total.
 * @param {Conversation} conversation
 */
const badgeCountOf = ({ prefs, unread, mentions }) =>
  ({ all: unread, mentions, none: 0 })[prefs.alerts];

/** @param {Conversation} conversation */
const activeAt = ({ last, added_ts: addedAt }) => last?.ts ?? addedAt ?? 0;

/**
 * @param {Conversation} shown
 * @param {Position} [top]
 * @param {number} [tag]
 * @returns {Row}
 */
function rowOf(shown, top, tag) {
  const { last, unread, mentions } = shown;
  const open = last?.state === "open" ? [last.offset] : [];
  return {
    shown,
    top,
    listed: top && tag !== undefined ? { tag, top } : undefined,
    counted: new Map(),
    older: unread,
    olderMentions: mentions,
    olderUpTo: top?.offset ?? 0,
    open,
  };
}

export class List extends View {
  /** @type {Map<string, Row>} */
  #rows = new Map();
  /**
   * Rooms that the user is not a member of, such as those that the client has only joined.
   * @type {Set<string>}
   */
  #nonMemberRooms = new Set();
  /**
   * Rooms to refetch, and when.
   * @type {Map<string, number>}
   */
  #refreshAt = new Map();
  /**
   * When the next verification is due. Rooms share this time so that one request covers them all.
   */
  #verifyAt = 0;
  #backoff = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  /**
   * The request for the next page, if there is one.
   * @type {{limit: number, after?: string} | undefined}
   */
  #nextPage;
  /** When to request `#nextPage`. */
  #nextPageAt = 0;
  /** A page of the current pass was partial, so another pass must follow. */
  #isPartial = false;
  #passBackoff = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  /**
   * Previously known rooms that have not appeared in the current pass over the pages yet.
   * @type {Set<string>}
   */
  #unconfirmed = new Set();
  /** The part of the unread total that comes from pages not loaded yet. */
  #unreadAhead = 0;
  /**
   * Rooms whose owner nodes did not respond.
   * @type {string[]}
   */
  unavailable = [];
  /** All pages have been read on this connection. */
  #isComplete = false;
  /** All pages have been read at least once, on any connection. */
  #wasEverComplete = false;

  /** Returns the conversations, most recently active first. */
  all() {
    const all = [...this.#rows.values()].map(({ shown }) => shown);
    return all.sort((a, b) => activeAt(b) - activeAt(a) || (a.room < b.room ? -1 : 1));
  }

  /** Returns the user's unread total, including rooms that are not loaded yet. */
  unread() {
    return [...this.#rows.values()].reduce(
      (sum, { shown }) => sum + badgeCountOf(shown),
      this.#unreadAhead,
    );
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

  /**
   * Returns whether the user is known not to be a member of a room.
   * @param {string} room
   */
  isNonMember(room) {
    return this.#wasEverComplete && !this.#rows.has(room) && !this.unavailable.includes(room);
  }

  /**
   * Shows a list loaded from storage, unless the node has already responded.
   * @param {readonly Conversation[]} rooms
   */
  restore(rooms) {
    if (this.isLoaded) return;
    this.#rows = new Map(rooms.map((shown) => [shown.room, rowOf(shown)]));
    this.isLoaded = true;
    this.version += 1;
  }

  /** Discards the rows that `restore` loaded. */
  clear() {
    this.#rows.clear();
    this.#unreadAhead = 0;
    this.isLoaded = false;
    this.version += 1;
  }

  start() {
    // Existing rows have missed frames, so they cannot apply new ones until they are refetched.
    for (const row of this.#rows.values()) row.top = undefined;
    this.#isComplete = false;
    super.start();
  }

  /**
   * Finds the rooms that have changed, or else starts a pass over the pages.
   * @returns {import("./view.js").Job}
   */
  *load() {
    // A comparison lacks the unread counts of the rooms that have never been loaded.
    const sums = this.#unreadAhead ? undefined : sumsOf(this.#rows.values());
    const { changed, ...page } = yield* this.#fetchPage({ limit: PAGE_ROOMS_MIN, sums });
    this.#nonMemberRooms.clear();
    this.#refreshAt.clear();
    this.#unconfirmed = new Set([...this.#rows.keys(), ...this.unavailable]);
    this.#isPartial = false;
    if (sums && changed) {
      this.#keepUnchanged(changedRooms(this.#rows, sums, { ...page, changed }));
    } else {
      this.#addPage(page);
      // A single page is a consistent snapshot of the whole list, so missing rooms are really gone.
      if (!this.#nextPage) for (const room of this.#unconfirmed) this.#remove(room);
    }
    this.#checkComplete();
  }

  /**
   * Schedules a refetch of the changed rooms, and lets the others apply frames again.
   * @param {Set<string>} changed
   */
  #keepUnchanged(changed) {
    this.#nextPage = undefined;
    this.#unconfirmed = new Set([...changed, ...this.unavailable]);
    for (const room of this.#unconfirmed) this.#refreshAt.set(room, 0);
    for (const [room, row] of this.#rows) {
      if (changed.has(room)) row.listed = undefined;
      row.top = row.listed?.top;
    }
  }

  hasMoreToLoad() {
    return this.#nextPage ? !this.#nextPageAt : this.#unconfirmed.size > 0;
  }

  extensionAt() {
    let first = this.#nextPage ? this.#nextPageAt : Infinity;
    for (const at of this.#refreshAt.values()) first = Math.min(first, at);
    return first;
  }

  /**
   * Fetches the next page, and any rooms that are due for a refresh.
   * @returns {import("./view.js").Job}
   */
  *extension() {
    const request = this.#nextPageAt <= this.host.now() ? this.#nextPage : undefined;
    const page = request && (yield* this.#fetchPage(request));
    const due = [...this.#refreshAt].filter(([, at]) => at <= this.host.now());
    const only = due.slice(0, NAMED_MAX).map(([room]) => room);
    const named = only.length ? yield { type: "rooms", only, tags: true } : undefined;
    // Replace rows only after the last reply. Until the frames received in the meantime are
    // replayed, the new rows may be older than the ones they replace.
    if (page) this.#addPage(page);
    if (named) this.#add(named, only);
    this.#checkComplete();
  }

  /**
   * Fetches a page, and sizes the next one based on this one's duration and size.
   * @param {{limit: number, after?: string, sums?: number[]}} request
   * @returns {Generator<Frame, Page & {limit: number}, Page>}
   */
  *#fetchPage(request) {
    const sentAt = this.host.now();
    const page = yield { type: "rooms", tags: true, ...request };
    const byTime = PAGE_MS / (this.host.now() - sentAt);
    const bySize = PAGE_BYTES / byteLength(JSON.stringify(page));
    const limit = request.limit * Math.min(Math.max(byTime, bySize), 4);
    return {
      ...page,
      limit: Math.round(Math.min(Math.max(limit, PAGE_ROOMS_MIN), PAGE_ROOMS_MAX)),
    };
  }

  /** @param {Page & {limit: number}} page */
  #addPage(page) {
    const { next: after, limit, unread } = page;
    this.#add(page);
    this.#nextPage = after ? { limit, after } : undefined;
    this.#nextPageAt = 0;
    this.#unreadAhead = after ? Math.max(unread - (this.unread() - this.#unreadAhead), 0) : 0;
    this.#isPartial ||= !!page.partial;
    if (after) return;
    if (this.#isPartial) {
      // The node's archive is unavailable. Keep the rooms that the list lacks, and start over.
      this.#isPartial = false;
      this.#nextPage = { limit: PAGE_ROOMS_MIN };
      this.#nextPageAt = this.host.now() + this.#passBackoff.next(this.host.random());
      return;
    }
    this.#passBackoff.reset();
    // A room can be missing from every page because the user left it, but also because it moved to
    // the front while paging. Fetch it by name to find out.
    for (const room of this.#unconfirmed) this.#refreshAt.set(room, 0);
  }

  /**
   * @param {Page} reply
   * @param {string[]} [named] the rooms that were requested by name
   */
  #add({ rooms, unavailable = [], partial }, named = []) {
    const found = new Set([...rooms.map(({ room }) => room), ...unavailable]);
    // A partial reply does not prove that the user has left a room.
    const omitted = partial ? named.filter((room) => !found.has(room) && this.#rows.has(room)) : [];
    for (const room of omitted) found.add(room);
    unavailable = [...unavailable, ...omitted];
    for (const room of named) if (!found.has(room)) this.#remove(room);
    for (const room of found) this.#settle(room);
    for (const { top, start, tag, last, ...fields } of rooms) {
      this.#rows.set(
        fields.room,
        rowOf(last ? { ...fields, last: toSnapshot(last, this.host.user()) } : fields, top, tag),
      );
    }
    const retryAt = unavailable.length && this.host.now() + this.#backoff.next(this.host.random());
    for (const room of unavailable) {
      // Keep the last known state, so that the room does not flicker in and out of the list.
      const row = this.#rows.get(room);
      if (row) row.top = row.listed = undefined;
      this.#refreshAt.set(room, retryAt);
    }
    this.unavailable = [...this.unavailable, ...unavailable];
    if (!this.unavailable.length) this.#backoff.reset();
  }

  /**
   * Clears all pending lookups for a room that the node has just reported on.
   * @param {string} room
   */
  #settle(room) {
    this.#refreshAt.delete(room);
    this.#unconfirmed.delete(room);
    this.#nonMemberRooms.delete(room);
    if (this.unavailable.includes(room)) {
      this.unavailable = this.unavailable.filter((other) => other !== room);
    }
  }

  /**
   * Records that the user is not a member of a room.
   * @param {string} room
   */
  #remove(room) {
    this.#settle(room);
    this.#rows.delete(room);
    this.#nonMemberRooms.add(room);
    const [oldest] = this.#nonMemberRooms;
    if (this.#nonMemberRooms.size > NON_MEMBER_ROOMS_MAX) this.#nonMemberRooms.delete(oldest);
    this.#checkComplete();
    this.version += 1;
  }

  #checkComplete() {
    if (!this.#nextPage && !this.#unconfirmed.size) this.#isComplete = this.#wasEverComplete = true;
  }

  /**
   * Schedules a refetch of a room, immediately by default.
   * @param {string} room
   */
  #refresh(room, at = 0) {
    const row = this.#rows.get(room);
    if (row) row.listed = undefined;
    // An unavailable room keeps its backoff.
    if (this.#nonMemberRooms.has(room) || this.unavailable.includes(room)) return;
    this.#refreshAt.set(room, Math.min(this.#refreshAt.get(room) ?? at, at));
  }

  /**
   * Schedules a later check of a room's counts against the node's.
   * @param {string} room
   */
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
      // Any room may have missed events.
      if (isLoss(frame)) this.invalidate();
    } else if (type === "member" && isOwn) {
      if (!member) return this.#remove(name);
      this.#nonMemberRooms.delete(name);
      this.#refresh(name);
    } else if (isLoss(frame)) {
      if (row) row.top = undefined;
      this.#refresh(name);
    } else if (
      isEntry(frame) ||
      type === "room" ||
      type === "prefs" ||
      (type === "read" && isOwn)
    ) {
      // Paging misses a room that moves to the front in the meantime.
      if (!row) {
        this.#refresh(name);
      } else if (isEntry(frame)) {
        this.#entry(row, frame);
      } else if (type === "read") {
        this.#read(row, /** @type {Position} */ (positionOf(frame)));
      } else {
        // These events have no position. Applying a stale one is harmless, because the newer one
        // follows.
        this.#show(row, type === "room" ? { data } : { prefs: { alerts, data } });
      }
    }
  }

  /**
   * @param {Row} row
   * @param {Frame} entry
   */
  #entry(row, entry) {
    if (entry.epoch !== row.top?.epoch) {
      // The room has a new owner, and data may have been lost.
      row.top = undefined;
      return this.#refresh(row.shown.room);
    }
    if (hasReached(row.top, entry)) return;
    row.top = positionOf(entry);
    row.listed = undefined;
    if (entry.type === "message") return this.#message(row, toSnapshot(entry, this.host.user()));
    let { last } = row.shown;
    if (last && keyOf(last) === targetOf(entry)) {
      // Appends cannot be applied to a truncated preview, but they may add the first text to the
      // node's version.
      if (last.truncated && entry.type === "appended") this.verifyRoom(row.shown.room);
      last = previewOf(applyChange(/** @type {any} */ (last), entry, this.host.user()));
    }
    if (entry.message) this.#changed(row, entry.message, entry.offset);
    this.#show(row, last && { last });
  }

  /**
   * Updates the unread counts after a `changed` entry.
   * @param {Row} row
   * @param {StoredMessage} message
   * @param {number} at the offset of the change
   */
  #changed(row, message, at) {
    const { offset, state, reactions } = message;
    const counted = row.counted.get(offset);
    const wasOpen = row.open.includes(offset);
    const mayBeOlder = row.older && offset <= row.olderUpTo;
    if (state !== "open") row.open = row.open.filter((open) => open !== offset);
    if (!this.#countsAsUnread(message)) {
      row.counted.delete(offset);
      if (state === "deleted" && mayBeOlder && !counted) this.#refresh(row.shown.room);
      return;
    }
    this.verifyRoom(row.shown.room);
    if (wasOpen) this.#count(row, message, at);
    else if (counted) counted.isMention = this.#isMention(message);
    // If we never saw the message open, only the node knows whether and where it ended, because a
    // `changed` can also represent a reaction. An edit rarely ends a message, but it may change the
    // mentions of one that is not tracked in `counted`.
    const mayMention = mayBeOlder && !counted && (row.olderMentions || this.#isMention(message));
    if (wasOpen ? reactions : state !== "edited" || mayMention) this.#refresh(row.shown.room);
  }

  /**
   * @param {Row} row
   * @param {StoredMessage} message
   */
  #message(row, message) {
    const { epoch, offset, state, silent } = message;
    let { read } = row.shown;
    this.verifyRoom(row.shown.room);
    if (state === "open") row.open = [...row.open.slice(1 - COUNTED_MAX), offset];
    if (this.#countsAsUnread(message)) {
      this.#count(row, message, offset);
    } else if (
      message.from === this.host.user() &&
      !silent &&
      !row.shown.unread &&
      offset > read.offset
    ) {
      // Sending a non-silent message while nothing is unread implicitly advances the user's read
      // position, without an event.
      read = { epoch, offset };
    }
    this.#show(row, silent ? { read } : { read, last: previewOf(message) });
  }

  /**
   * Returns whether a message counts as unread until the user reads it.
   * @param {StoredMessage} message
   */
  #countsAsUnread({ from, state, silent }) {
    return from !== this.host.user() && !silent && state !== "open" && state !== "deleted";
  }

  /** @param {StoredMessage} message */
  #isMention({ mentions = [] }) {
    return mentions.includes(this.host.user());
  }

  /**
   * Counts a message as unread starting at offset `from`.
   * @param {Row} row
   * @param {StoredMessage} message
   * @param {number} from
   */
  #count(row, message, from) {
    if (from > row.shown.read.offset) {
      row.counted.set(message.offset, { from, isMention: this.#isMention(message) });
    }
    if (row.counted.size <= COUNTED_MAX) return;
    const [[offset, oldest]] = row.counted;
    row.counted.delete(offset);
    row.older += 1;
    if (oldest.isMention) row.olderMentions += 1;
    row.olderUpTo = oldest.from;
  }

  /**
   * @param {Row} row
   * @param {Position} read
   */
  #read(row, read) {
    const { last } = row.shown;
    if (hasReached(row.shown.read, read)) return;
    const isKnown = read.epoch === row.top?.epoch || (row.top && hasReached(last, read));
    if (!isKnown || (row.older && read.offset < row.olderUpTo)) {
      return this.#refresh(row.shown.room);
    }
    if (read.offset <= row.shown.read.offset) return;
    row.older = row.olderMentions = 0;
    for (const [message, { from }] of row.counted) {
      if (from <= read.offset) row.counted.delete(message);
    }
    this.#show(row, { read });
  }

  /**
   * Applies `fields` and recomputes the counts. Replaces `row.shown` only if something changed.
   * @param {Row} row
   * @param {Partial<Conversation>} [fields]
   */
  #show(row, fields) {
    const mentions =
      row.olderMentions + [...row.counted.values()].filter(({ isMention }) => isMention).length;
    const changes = { ...fields, unread: row.older + row.counted.size, mentions };
    if (
      Object.entries(changes).every(
        ([name, value]) => row.shown[/** @type {keyof Conversation} */ (name)] === value,
      )
    ) {
      return;
    }
    row.shown = { ...row.shown, ...changes };
    row.listed = undefined;
    this.version += 1;
  }
}
