// Catches up on the user's conversations after a reconnect.
//
// Members receive a room's entries (messages and changes) without joining it, but nodes do not
// replay missed entries on connect. The client therefore lists the user's rooms, and after a
// reconnect, those that have changed. It pages through each one's history from its last position,
// and holds back live entries until the history has caught up with them. It does not use `join` for
// this, because joins are visible to other users.
//
// Replies can overtake live entries, and the user may read those entries on another device, so
// neither a room's `top` nor its read position shows what this client has received. Tracking begins
// instead at the `start` position in the room list or in a `member` event. The node delivers
// everything after `start` to the session.

import { createBackoff } from "./backoff.js";
import { advance, hasReached, positionOf } from "./position.js";
import { changedRooms, sumsOf } from "./tags.js";
import { newId, take } from "./wire.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * A room that the user is a member of, or that has delivered entries without a `join`.
 * - `cursor`: everything up to this position has been received
 * - `start`: the `start` reported to the first session that had this membership
 * - `top`: live entries up to this position are duplicates
 * - `listed`: the room's `tag` and `top` when it was last listed
 * - `isBehind`: the entries after `cursor` must be fetched before live entries are delivered
 * - `isFetching`: a history request is scheduled or in flight. Never set for a room that this
 *   connection has not seen yet
 * - `held`: live entries that are being held back
 * - `liveCount`: number of live entries received since the last history request
 * @typedef {{
 *   name: string,
 *   cursor?: Position,
 *   start?: Position,
 *   top?: Position,
 *   listed?: {tag: number, top: Position},
 *   isBehind?: boolean,
 *   isFetching?: boolean,
 *   held: any[],
 *   liveCount: number,
 * }} Conversation
 */

/** Maximum number of requests in flight. The application's requests wait behind them. */
const REQUESTS_MAX = 32;
const RETRY_MIN_MS = 100;
const RETRY_MAX_MS = 5_000;
/**
 * Maximum number of held entries per room. On overflow, the oldest is dropped and later fetched
 * from history.
 */
const HELD_MAX = 256;
/** The largest page size that nodes allow. Pages are also limited in bytes. */
const PAGE_ITEMS = 1000;
/** Maximum number of rooms that one request can fetch by name. */
const NAMED_MAX = 100;

/**
 * @param {import("./machine.js").Host} host
 * @param {import("./rooms.js").Rooms} joined rooms that catch up by rejoining instead
 * @param {(entry: any) => boolean} deliver queues an entry for the application; returns `false` if
 *   the buffer is full
 */
export function createCatchUp(host, joined, deliver) {
  /** @type {Map<string, Conversation>} */
  const conversations = new Map();
  /**
   * Pending requests by ID. The value is the room for a history request, or `null` for the room
   * list.
   * @type {Map<string, Conversation | null>}
   */
  const pending = new Map();
  const backoff = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  /**
   * The rooms that wait for a history request. Those in the first queue hold back live entries.
   * @type {Set<Conversation>[]}
   */
  const queues = [new Set(), new Set()];
  /**
   * The next page of the room list, or `undefined` once the list is complete.
   * - `partial`: an earlier page omitted a room or its `start`
   * - `paged`: the list has several pages, so it may omit a room that the user is a member of
   * - `only`: rooms that have changed, or that paging may have missed
   * - `sums`: those of the request in flight
   * @type {{
   *   after?: string, partial?: boolean, paged?: boolean, only?: string[], sums?: number[],
   * } | undefined}
   */
  let nextListPage;
  /**
   * Whether the list had several pages after this reconnect. It then omits a room that moved to the
   * front in the meantime, so a room that is known only from live entries is looked up by name.
   */
  let mayOmitRooms = false;
  let connectionCount = 0;
  let notBefore = 0;
  let dueAt = Infinity;

  const scheduleNow = () => void (dueAt = notBefore);

  function scheduleRetry() {
    dueAt = notBefore = host.now() + backoff.next(host.random());
  }

  /**
   * Starts tracking a room on this connection.
   * @param {string} name
   * @param {Partial<Conversation>} [existing]
   */
  function add(
    name,
    { cursor, start, listed } = {},
    isBehind = connectionCount > 1 && nextListPage && !joined.has(name),
  ) {
    /** @type {Conversation} */
    const room = { name, cursor, start, listed, isBehind, held: [], liveCount: 0 };
    conversations.set(name, room);
    return room;
  }

  /**
   * Schedules a history request if the room is behind and has a position to fetch from.
   * @param {Conversation} room
   */
  function scheduleFetch(room) {
    if (!room.isBehind || !room.cursor) return;
    room.isFetching = true;
    queues[room.held.length ? 0 : 1].add(room);
    scheduleNow();
  }

  /**
   * Catches up on a room whose last entry is at `top`.
   * @param {Conversation} room
   * @param {Position} top
   */
  function catchUpTo(room, top) {
    if (!room.isBehind || room.isFetching) return;
    if (hasReached(room.cursor, top)) release(room);
    else scheduleFetch(room);
  }

  /**
   * Returns the room's state, unless the user is known not to be a member.
   * @param {string} name
   */
  function memberOf(name) {
    const room = conversations.get(name);
    return nextListPage || room?.start || room?.isFetching ? room : undefined;
  }

  /**
   * Marks a room as caught up and delivers its held entries.
   * @param {Conversation} room
   */
  function release(room) {
    room.isBehind = room.isFetching = false;
    for (const entry of room.held.splice(0)) if (!hasReached(room.cursor, entry)) deliver(entry);
    room.top = room.cursor;
  }

  /** @param {Conversation} room */
  const emitGap = ({ name }) => host.emit("gap", { stream: `room:${name}` });

  /**
   * Handles a page of the room list.
   * @param {any} reply
   */
  function onListPage({ rooms = [], unavailable, partial = false, next, changed }) {
    const { only, sums, paged = !!next } = nextListPage ?? {};
    if (next && connectionCount > 1) mayOmitRooms = true;
    let named = only?.slice(NAMED_MAX) ?? [];
    if (sums && changed) {
      const names = changedRooms(conversations, sums, { changed, unavailable });
      for (const [name, room] of conversations) {
        if (names.has(name)) room.listed = undefined;
        else if (room.listed) catchUpTo(room, room.listed.top);
      }
      named = [...names];
    } else {
      partial ||= nextListPage?.partial || unavailable?.length > 0;
    }
    for (const { room: name, read, top, start, tag } of rooms) {
      // Without `start`, the session is not subscribed to this room yet.
      partial ||= !start;
      if (!start) continue;
      const room = conversations.get(name) ?? add(name);
      const first = (room.start ??= start);
      // A room first seen after a reconnect starts at the read position. Offsets increase across
      // epochs unless data was lost, in which case either position is valid.
      room.cursor ??= room.isBehind && read.offset < first.offset ? read : first;
      room.listed = tag === undefined ? undefined : { tag, top };
      catchUpTo(room, top);
    }
    if (next || named.length) {
      nextListPage = { partial, paged, ...(next ? { after: next } : { only: named }) };
      return;
    }
    nextListPage = partial ? {} : undefined;
    if (partial) return scheduleRetry();
    const omitted = [];
    for (const [name, room] of conversations) {
      if (!room.isBehind || room.isFetching) continue;
      // The list omits a room whose membership began after it was generated. A multi-page list also
      // omits a room that moves to the front while paging. In both cases, the room shows up in live
      // frames.
      if (!room.cursor && room.start) {
        room.cursor = room.start;
        scheduleFetch(room);
      } else if (room.held.length) {
        if (mayOmitRooms && !only?.includes(name)) {
          omitted.push(name);
          continue;
        }
        if (room.liveCount > HELD_MAX) emitGap(room);
        release(room);
      } else if (!paged) {
        conversations.delete(name);
      }
    }
    if (omitted.length) nextListPage = { paged, only: omitted.slice(0, NAMED_MAX) };
  }

  /**
   * Handles a page of a room's history.
   * @param {Conversation} room
   * @param {any} reply
   */
  function onHistoryPage(room, reply) {
    const { messages, more, recovered, error, top } = reply;
    const { held, liveCount } = room;
    backoff.reset();
    if (error || recovered === false) emitGap(room);
    if (error) return release(room);
    if (!messages.every(deliver)) return;
    room.cursor = more ? positionOf(reply) : top;
    // The page covers all entries received before the request was sent. Later entries can only be
    // compared with it within the same epoch.
    held.splice(0, held.length - liveCount);
    if (!more && liveCount <= HELD_MAX && held.every(({ epoch }) => epoch === top.epoch)) {
      release(room);
    }
  }

  return {
    /** Returns when `sendDue` must next be called. */
    dueAt: () => dueAt,

    /** Resets the per-connection state. */
    onWelcome() {
      connectionCount += 1;
      nextListPage = {};
      mayOmitRooms = false;
      for (const [name, room] of conversations) add(name, room);
      pending.clear();
      for (const queue of queues) queue.clear();
      backoff.reset();
      dueAt = notBefore = 0;
    },

    /**
     * Sends the requests that are due.
     * @param {(request: object) => void} write
     */
    sendDue(write) {
      const inFlight = new Set(pending.values());
      dueAt = Infinity;
      /**
       * @param {Conversation | null} room
       * @param {object} request
       */
      const send = (room, request) => {
        const id = newId();
        pending.set(id, room);
        write({ ...request, id });
      };
      if (nextListPage && !inFlight.has(null)) {
        const { after, only } = nextListPage;
        const sums = (nextListPage.sums = after || only ? undefined : sumsOf(conversations.values()));
        const selection = only ? { only: only.slice(0, NAMED_MAX) } : { after, sums, limit: PAGE_ITEMS };
        send(null, { type: "rooms", tags: true, ...selection });
      }
      for (const queue of queues) {
        for (const room of queue) {
          if (pending.size >= REQUESTS_MAX) return;
          queue.delete(room);
          if (!room.isFetching || inFlight.has(room) || room !== conversations.get(room.name)) continue;
          inFlight.add(room);
          room.liveCount = 0;
          send(room, {
            type: "history",
            stream: `room:${room.name}`,
            since: room.cursor,
            changes: true,
            limit: PAGE_ITEMS,
          });
        }
      }
    },

    /**
     * Handles a reply. Returns `false` if it is not for a catch-up request.
     * @param {any} reply
     */
    onReply(reply) {
      const room = take(pending, reply.id);
      if (room === undefined) return false;
      scheduleNow();
      if (reply.error?.retry) {
        scheduleRetry();
      } else if (!room) {
        onListPage(reply);
      } else if (room === conversations.get(room.name)) {
        // Ignore the page if the room was restarted after the request was sent.
        onHistoryPage(room, reply);
      }
      if (room?.isFetching) scheduleFetch(room);
      return true;
    },

    /**
     * Returns `true` if a live entry must not be delivered now, because it is a duplicate or has
     * been held back.
     * @param {string} name
     * @param {any} entry
     */
    intercept(name, entry) {
      // The last page can overtake the entry that moved a room.
      if (mayOmitRooms && !nextListPage && !conversations.has(name) && !joined.has(name)) {
        nextListPage = { paged: true, only: [name] };
        scheduleNow();
      }
      const room =
        conversations.get(name) ??
        (connectionCount && (nextListPage || !joined.has(name)) && add(name));
      if (!room) return false;
      if (!room.isBehind) {
        if (hasReached(room.top, entry)) return true;
        // Once live entries have passed `top`, there can be no more duplicates.
        if (room.top?.epoch === entry.epoch) room.top = undefined;
        if (!room.top) return false;
        // The entry is from another epoch, so we cannot tell whether the history included it.
        room.isBehind = true;
      }
      room.liveCount += 1;
      if (room.held.push(entry) > HELD_MAX) room.held.shift();
      scheduleFetch(room);
      return true;
    },

    /**
     * Advances a room's cursor to a received entry.
     * @param {string} name
     * @param {Position} position
     */
    arrived(name, position) {
      const room = conversations.get(name);
      if (room) room.cursor = advance(room.cursor, position);
    },

    memberOf,

    /**
     * Handles a change to the user's own membership or permissions.
     * @param {string} name
     * @param {Position} [start] absent if the user is not a member
     */
    onMembership(name, start) {
      const room = conversations.get(name) ?? add(name);
      if (!start) {
        if (room.isBehind && memberOf(name)) emitGap(room);
        release(room);
        return conversations.delete(name);
      }
      room.start ??= start;
      // If the room is behind, the membership may have begun while disconnected, so wait for the
      // room list to supply the read position.
      if (!room.isBehind) room.cursor ??= start;
      scheduleFetch(room);
    },

    /**
     * Restarts a room at `cursor`. If `isBehind` is set, a member continues from history. Otherwise
     * a join replays the remaining entries.
     * @param {string} name
     * @param {Position} cursor
     * @param {boolean} [isBehind]
     */
    restart(name, cursor, isBehind) {
      const existing = conversations.get(name);
      if (!existing) return;
      const room = add(name, { ...existing, cursor }, !!(isBehind && memberOf(name)));
      // Without `start`, wait for the room list to confirm the membership.
      if (room.start) scheduleFetch(room);
    },
  };
}
