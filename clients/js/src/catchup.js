// Catches up on the user's conversations after a reconnect.
//
// A member gets the messages of its rooms without a `join`, but a node replays nothing when it connects. So each
// connection lists the rooms. The first list gives the positions. After a later one the client reads the history of each
// room from its position, and holds back the room's live entries until it has reached them. It does not `join` for
// this, because others would see that.

import { createBackoff } from "./backoff.js";
import { further, isReached, positionOf } from "./position.js";
import { newId, take } from "./wire.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * A room of which the user is a member.
 * - `at`: everything up to here has arrived
 * - `top`: the history has shown everything up to here on this connection
 * - `behind`: the entries after `at` have to come from the history first
 * - `wanted`: a request for the history is due or pending. Not so for a room that this connection has not heard of
 * - `held`: live entries that wait, each with the number of the last request before it
 * - `round`: the number of the last request
 * - `spilled`: a held entry was dropped since the last request
 * @typedef {{
 *   at?: Position, top?: Position, behind?: boolean, wanted?: boolean,
 *   held: {entry: any, round: number}[], round: number, spilled?: boolean,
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
/** The position before all stored messages. */
const START = { epoch: "0", offset: 0 };

/**
 * @param {import("./machine.js").Host} host
 * @param {import("./rooms.js").Rooms} joined these rooms catch up by their `join`
 * @param {(entry: any) => boolean} deliver gives a message or a change to the program; `false` if it has no space
 */
export function createCatchUp(host, joined, deliver) {
  /** @type {Map<string, Conversation>} */
  const known = new Map();
  /** Pending requests by id: the room whose history they ask for, or "" for the list. @type {Map<string, string>} */
  const asked = new Map();
  const retry = createBackoff(PACE_MS, PACE_MS, RETRY_MAX_MS);
  /** The next page of the list, and whether an earlier one lacked rooms. @type {{after?: string, partial?: boolean} | undefined} */
  let list;
  /** There was a connection before the current one. */
  let resumes = false;
  let notBefore = 0;
  let dueAt = Infinity;

  const askSoon = () => void (dueAt = notBefore);

  function askLater() {
    dueAt = notBefore = host.now() + retry.next(host.random());
  }

  /** @param {string} name @param {Partial<Conversation>} fields */
  function add(name, fields) {
    /** @type {Conversation} */
    const room = { held: [], round: 0, ...fields };
    known.set(name, room);
    return room;
  }

  /** Makes a room live: its held entries follow. @param {Conversation} room @param {Position} [top] */
  function release(room, top) {
    Object.assign(room, { top, behind: false, wanted: false });
    for (const { entry } of room.held.splice(0)) if (!isReached(top, entry)) deliver(entry);
  }

  /** Handles a page of the list. @param {any} said */
  function listed({ rooms = [], unavailable, next, error }) {
    if (error?.retry) return askLater();
    for (const { room: name, read, top } of rooms) {
      const room = known.get(name) ?? add(name, { behind: resumes && !joined.has(name) });
      // Of a room that is new to the client, it has missed what the user has not read.
      room.at ??= room.behind ? (read ?? START) : top;
      if (!room.behind || room.wanted) continue;
      if (top && isReached(room.at, top)) release(room, room.at);
      else room.wanted = true;
    }
    const isOnePage = !list?.after;
    const partial = list?.partial || unavailable?.length > 0;
    list = next ? { after: next, partial } : partial ? {} : undefined;
    if (!next && partial) return askLater();
    askSoon();
    if (list) return;
    for (const [name, room] of known) {
      if (!room.behind || room.wanted) continue;
      // A list of several pages lacks a room that moves to its front meanwhile. Then entries of that room come.
      room.wanted = room.held.length > 0;
      if (room.at && !isOnePage) continue;
      known.delete(name);
      release(room);
    }
  }

  /** Handles a page of a room's history. @param {string} name @param {Conversation} room @param {any} said */
  function paged(name, room, said) {
    const { messages = [], more, recovered, error, top = positionOf(said) } = said;
    if (error?.retry) return askLater();
    retry.reset();
    askSoon();
    if (!room.behind) return void Object.assign(room, { at: room.at ?? top, wanted: false });
    if (error || recovered === false) host.tell("gap", { stream: `room:${name}` });
    if (error) return release(room);
    if (!messages.every(deliver)) return void (room.wanted = false);
    room.at = more ? positionOf(said) : top;
    // The page covers what came before its request. Later entries can be compared with it only within an epoch.
    room.held = room.held.filter(({ round }) => round === room.round);
    if (!more && !room.spilled && room.held.every(({ entry }) => entry.epoch === top.epoch)) release(room, top);
  }

  return {
    /** Returns when `ask` has to be called. */
    dueAt: () => dueAt,

    /** Starts over on a new connection. @param {boolean} isFirst */
    welcomed(isFirst) {
      for (const [name, { at }] of known) add(name, { at, behind: !joined.has(name) });
      asked.clear();
      retry.reset();
      resumes = !isFirst;
      list = {};
      dueAt = notBefore = 0;
    },

    /** Sends the requests that are due. @param {(request: object) => void} write */
    ask(write) {
      const pending = new Set(asked.values());
      dueAt = Infinity;
      /** @param {string} name @param {object} request */
      const ask = (name, request) => {
        const id = newId();
        asked.set(id, name);
        write({ ...request, id });
      };
      if (list && !pending.has("")) ask("", { type: "rooms", limit: PAGE_ITEMS, after: list.after });
      for (const [name, room] of known) {
        if (!room.wanted || pending.has(name) || asked.size >= REQUESTS_MAX) continue;
        room.round += 1;
        room.spilled = false;
        notBefore = host.now() + PACE_MS;
        // A room that is not behind needs only its position.
        ask(name, { type: "history", stream: `room:${name}`, ...(room.behind ? { since: room.at, changes: true, limit: PAGE_ITEMS } : { limit: 0 }) });
      }
    },

    /** Handles a reply. Returns `false` if it belongs to another request. @param {any} said */
    reply(said) {
      const name = take(asked, said.id);
      const room = known.get(name ?? "");
      if (name === "") listed(said);
      else if (name && room?.wanted) paged(name, room, said);
      else if (name) askSoon();
      return name !== undefined;
    },

    /** Returns whether a live entry of a room must not be delivered now. @param {string} name @param {any} entry */
    holds(name, entry) {
      const room = known.get(name) ?? (resumes && list && !joined.has(name) ? add(name, { behind: true }) : undefined);
      if (!room) return false;
      if (!room.behind) {
        if (!room.top || joined.has(name)) return false;
        // Nothing says whether the history had a text of another epoch already.
        if (entry.type !== "appended" || entry.epoch === room.top.epoch) return isReached(room.top, entry);
        room.behind = true;
      }
      if (room.held.push({ entry, round: room.round }) > HELD_MAX) room.spilled = !!room.held.shift();
      if (room.at && !room.wanted) {
        room.wanted = true;
        askSoon();
      }
      return true;
    },

    /** Records that an entry has arrived. @param {string} name @param {Position} position */
    arrived(name, position) {
      const room = known.get(name);
      if (room) room.at = further(room.at, position);
    },

    /** Returns whether the user is known to be a member of a room. @param {string} name */
    has: (name) => known.has(name),

    /** Handles a change of the user's own membership. @param {string} name @param {boolean} isMember */
    member(name, isMember) {
      if (!isMember) return void known.delete(name);
      // The user was not a member, or had been removed during a break, if the list is complete without the room.
      const room = known.get(name);
      if (room && (list || !room.behind || room.wanted)) return;
      add(name, { wanted: true });
      askSoon();
    },

    /** Ends the catching up of a room, because a join has brought its own position. @param {string} name @param {boolean} rewinds */
    joined(name, rewinds) {
      const room = known.get(name);
      if (room?.behind && (rewinds || !room.wanted)) release(room);
    },
  };
}
