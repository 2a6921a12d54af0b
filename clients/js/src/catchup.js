// Catches up on the user's conversations after a reconnect.
//
// A member gets the messages of its rooms without a `join`, but a node replays nothing when it connects. So each
// connection lists the rooms. After a reconnect the client reads the history of each room from its position, and holds
// back the room's live entries until it has reached them. It does not `join` for this, because others would see that.
//
// Replies overtake live entries, and the user may read those elsewhere. So neither the top of a room nor its read position
// says what has arrived. A room begins at the `start` that the node names, in the list or in the event `member`: the session
// gets everything after it.

import { createBackoff } from "./backoff.js";
import { further, isReached, positionOf } from "./position.js";
import { newId, take } from "./wire.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * A room of which the user is a member, or which has brought entries without a `join`.
 * - `at`: everything up to here has arrived
 * - `start`: the `start` of the first session that has had the membership
 * - `top`: live entries up to here are repeats
 * - `behind`: the entries after `at` have to come from the history first
 * - `wanted`: a request for the history is due or pending. Not so for a room that this connection has not heard of
 * - `held`: live entries that wait
 * - `fresh`: the number of live entries since the last request
 * @typedef {{
 *   name: string, at?: Position, start?: Position, top?: Position, behind?: boolean, wanted?: boolean, held: any[], fresh: number,
 * }} Conversation
 */

/** At most this many requests in `PACE_MS`, so that most of the node's limit of 200 a second is left to the program. */
const REQUESTS_MAX = 8;
const PACE_MS = 100;
const RETRY_MAX_MS = 5_000;
/** Maximum number of held entries of a room. The oldest is dropped, and comes with another page of the history. */
const HELD_MAX = 256;
/** The longest page that nodes allow. They also bound its bytes. */
const PAGE_ITEMS = 1000;

/**
 * @param {import("./machine.js").Host} host
 * @param {import("./rooms.js").Rooms} joined these rooms catch up by their `join`
 * @param {(entry: any) => boolean} deliver gives a message or a change to the program; `false` if it has no space
 */
export function createCatchUp(host, joined, deliver) {
  /** @type {Map<string, Conversation>} */
  const known = new Map();
  /** Pending requests by id: the room whose history they ask for, or `null` for the list. @type {Map<string, Conversation | null>} */
  const asked = new Map();
  const retry = createBackoff(PACE_MS, PACE_MS, RETRY_MAX_MS);
  /** The next page of the list, and whether an earlier one lacked rooms or starts. @type {{after?: string, partial?: boolean} | undefined} */
  let list;
  /** The number of connections so far. */
  let welcomes = 0;
  let notBefore = 0;
  let dueAt = Infinity;

  const askSoon = () => void (dueAt = notBefore);

  function askLater() {
    dueAt = notBefore = host.now() + retry.next(host.random());
  }

  /** Begins a room on this connection. @param {string} name @param {Partial<Conversation>} [before] */
  function add(name, { at, start } = {}, behind = welcomes > 1 && list && !joined.has(name)) {
    /** @type {Conversation} */
    const room = { name, at, start, behind, held: [], fresh: 0 };
    known.set(name, room);
    return room;
  }

  /** Asks for the entries that a room lacks, once it has a position. @param {Conversation} room */
  function want(room) {
    if (room.wanted || !room.behind || !room.at) return;
    room.wanted = true;
    askSoon();
  }

  /** Returns a room unless the user is known not to be a member. @param {string} name */
  function memberOf(name) {
    const room = known.get(name);
    return list || room?.start || room?.wanted ? room : undefined;
  }

  /** Makes a room live: its held entries follow. @param {Conversation} room */
  function release(room) {
    room.behind = room.wanted = false;
    for (const entry of room.held.splice(0)) if (!isReached(room.at, entry)) deliver(entry);
    room.top = room.at;
  }

  /** @param {Conversation} room */
  const tellGap = ({ name }) => host.tell("gap", { stream: `room:${name}` });

  /** Handles a page of the list. @param {any} said */
  function listed({ rooms = [], unavailable, next }) {
    const isOnePage = !list?.after;
    let partial = list?.partial || unavailable?.length > 0;
    for (const { room: name, read, top, start } of rooms) {
      // The session does not listen in this room yet.
      partial ||= !start;
      if (!start) continue;
      const room = known.get(name) ?? add(name);
      const first = (room.start ??= start);
      // A room that is new after a break begins with what is unread. Offsets grow across epochs, except after a loss. Either
      // position is valid then.
      room.at ??= room.behind && read.offset < first.offset ? read : first;
      if (!room.behind || room.wanted) continue;
      if (isReached(room.at, top)) release(room);
      else room.wanted = true;
    }
    list = next ? { after: next, partial } : partial ? {} : undefined;
    if (!next && partial) askLater();
    if (list) return;
    for (const [name, room] of known) {
      if (!room.behind || room.wanted) continue;
      // A list lacks a room whose membership has begun after it. One of several pages also lacks a room that moves to its
      // front meanwhile. Then entries of that room come.
      if (!room.at && room.start) {
        room.at = room.start;
        want(room);
      } else if (room.held.length) {
        if (room.fresh > HELD_MAX) tellGap(room);
        release(room);
      } else if (isOnePage) known.delete(name);
    }
  }

  /** Handles a page of a room's history. @param {Conversation} room @param {any} said */
  function paged(room, said) {
    const { messages, more, recovered, error, top } = said;
    const { held, fresh } = room;
    retry.reset();
    if (error || recovered === false) tellGap(room);
    if (error) return release(room);
    if (!messages.every(deliver)) return;
    room.at = more ? positionOf(said) : top;
    // The page covers what came before its request. Later entries can be compared with it only within an epoch.
    held.splice(0, held.length - fresh);
    if (!more && fresh <= HELD_MAX && held.every(({ epoch }) => epoch === top.epoch)) release(room);
  }

  return {
    /** Returns when `ask` has to be called. */
    dueAt: () => dueAt,

    /** Starts over on a new connection. */
    welcomed() {
      welcomes += 1;
      list = {};
      for (const [name, room] of known) add(name, room);
      asked.clear();
      retry.reset();
      dueAt = notBefore = 0;
    },

    /** Sends the requests that are due. @param {(request: object) => void} write */
    ask(write) {
      const pending = new Set(asked.values());
      dueAt = Infinity;
      /** @param {Conversation | null} room @param {object} request */
      const ask = (room, request) => {
        const id = newId();
        asked.set(id, room);
        write({ ...request, limit: PAGE_ITEMS, id });
      };
      if (list && !pending.has(null)) ask(null, { type: "rooms", after: list.after });
      // Rooms whose live entries wait go first.
      for (const room of [...known.values()].sort((one, other) => other.held.length - one.held.length)) {
        if (!room.wanted || pending.has(room) || asked.size >= REQUESTS_MAX) continue;
        room.fresh = 0;
        notBefore = host.now() + PACE_MS;
        ask(room, { type: "history", stream: `room:${room.name}`, since: room.at, changes: true });
      }
    },

    /** Handles a reply. Returns `false` if it belongs to another request. @param {any} said */
    reply(said) {
      const room = take(asked, said.id);
      if (room === undefined) return false;
      askSoon();
      if (said.error?.retry) askLater();
      else if (!room) listed(said);
      // The room may have begun anew since the request.
      else if (room === known.get(room.name)) paged(room, said);
      return true;
    },

    /** Returns whether a live entry of a room must not be delivered now. @param {string} name @param {any} entry */
    holds(name, entry) {
      const room = known.get(name) ?? (welcomes && (list || !joined.has(name)) && add(name));
      if (!room) return false;
      if (!room.behind) {
        if (isReached(room.top, entry)) return true;
        // Once the live entries have passed the top, all later ones are new.
        if (room.top?.epoch === entry.epoch) room.top = undefined;
        if (!room.top) return false;
        // Nothing says whether the history has had an entry of another epoch.
        room.behind = true;
      }
      room.fresh += 1;
      if (room.held.push(entry) > HELD_MAX) room.held.shift();
      want(room);
      return true;
    },

    /** Records that an entry has arrived. @param {string} name @param {Position} position */
    arrived(name, position) {
      const room = known.get(name);
      if (room) room.at = further(room.at, position);
    },

    memberOf,

    /**
     * Handles a change of the user's own membership, or of its rights.
     * @param {string} name @param {Position} [start] missing if the user is no member
     */
    member(name, start) {
      const room = known.get(name) ?? add(name);
      if (!start) {
        if (room.behind && memberOf(name)) tellGap(room);
        release(room);
        return known.delete(name);
      }
      room.start ??= start;
      // Otherwise the membership may be from the break, and the list says what is unread.
      if (!room.behind) room.at ??= start;
      want(room);
    },

    /**
     * Begins a room anew at a position. If it is `behind`, a member reads on from the history; otherwise a join brings the rest.
     * @param {string} name @param {Position} at @param {boolean} [behind]
     */
    restart(name, at, behind) {
      const before = known.get(name);
      if (!before) return;
      const room = add(name, { ...before, at }, !!(behind && memberOf(name)));
      // Otherwise the list will tell whether the user is a member.
      if (room.start) want(room);
    },
  };
}
