// Rooms and presence subscriptions. They outlast connections: each new connection requests them again, in lists. Those
// that a node refuses temporarily are requested again later.

import { createBackoff } from "./backoff.js";
import { refusal } from "./errors.js";
import { beginningOf, positionOf } from "./position.js";
import { keyOf, Watches } from "./watches.js";
import { byteLength, newId, take, textOf } from "./wire.js";

/** @typedef {import("./machine.js").Host} Host */
/** @typedef {import("./rooms.js").Rooms} Rooms */

/** Bounds of the wait before the next request, with full jitter. A new owner of a room needs about a second. */
const RETRY_MIN_MS = 100;
const RETRY_MAX_MS = 5_000;
/** Maximum size of a list request without its items, in bytes. */
const LIST_BYTES = 128;
/** Initial number of items in a list; halved if a node refuses it. By default nodes accept 256 users. */
const LIST_ITEMS = 100;

/** @param {Host} host @param {Rooms} rooms */
export function createSubscriptions(host, rooms) {
  const watches = new Watches();
  const retry = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  /** Maximum number of items in a list. */
  let listItems = LIST_ITEMS;
  /**
   * Users whose list was refused because it has a user who is not allowed. Each is requested separately.
   * @type {Set<string>}
   */
  const alone = new Set();
  /** Time of the next attempt for everything that was refused temporarily. */
  let retryAt = Infinity;
  /**
   * Pending list requests of the current connection, by id.
   * @type {Map<string, {of: Rooms | Watches, keys: string[]}>}
   */
  const asked = new Map();

  function retryLater() {
    retryAt = Math.min(retryAt, host.now() + retry.next(host.random()));
  }

  /**
   * Handles the end of a room or subscription on the current connection: requests it again later, or forgets it.
   * @param {Rooms | Watches} of @param {string} key @param {boolean} again
   */
  function ended(of, key, again) {
    of.asking(key);
    if (of.refused(key, again) && again) retryLater();
  }

  return {
    watches,
    ended,
    retryLater,
    /**
     * Requests the subscriptions again that cover one of these users. A node has only one for each user, so the end of that
     * to the members of one room also ends it for another room with the same member.
     * @param {string[]} users
     */
    renew: (users) => watches.covering(users).forEach((key) => ended(watches, key, true)),
    retryAt: () => retryAt,
    /** Returns whether a list request is pending. */
    isAsking: () => asked.size > 0,

    /** Resets everything that belongs to the previous connection. */
    offline() {
      rooms.offline();
      watches.offline();
      asked.clear();
      alone.clear();
      retryAt = Infinity;
    },

    /**
     * Requests everything that the current connection lacks.
     * @param {number} bytesMax maximum size of a request
     * @param {(request: object) => void} write
     */
    ask(bytesMax, write) {
      retryAt = Infinity;
      /** @param {Rooms | Watches} of @param {string[]} keys @param {object} request */
      const ask = (of, keys, request) => {
        const id = newId();
        keys.forEach((key) => of.asking(key));
        asked.set(id, { of, keys });
        write({ ...request, id });
      };
      const toJoin = (/** @type {string} */ room) => ({ room, since: rooms.get(room)?.arrived });
      for (const keys of lists(rooms.unasked(), listItems, bytesMax, toJoin)) {
        ask(rooms, keys, { type: "join", rooms: keys.map(toJoin) });
      }
      const presence = { type: "presence", subscribe: true };
      const [users, ofRooms, ofMembers] = ["u", "r", "m"].map((kind) => watches.unasked().filter((key) => key[0] === kind));
      for (const isAlone of [false, true]) {
        const some = users.filter((key) => alone.has(key) === isAlone);
        for (const keys of lists(some, isAlone ? 1 : listItems, bytesMax, nameOf)) ask(watches, keys, { ...presence, users: keys.map(nameOf) });
      }
      for (const key of ofRooms) ask(watches, [key], { ...presence, room: nameOf(key) });
      for (const key of ofMembers) ask(watches, [key], { ...presence, room: nameOf(key), members: true });
    },

    /** Handles a receipt. Returns `false` if it does not belong to a list request. @param {any} said */
    receipt(said) {
      const list = take(asked, said.id);
      if (!list) return false;
      const { of, keys } = list;
      for (const key of keys) {
        const outcome = said.rooms?.find((/** @type {any} */ { room }) => room === key) ?? said;
        if (outcome.error || !positionOf(outcome)) {
          const error = refusal(outcome.error);
          const isTooLong = error.code === "too_large";
          // A shorter list may be accepted.
          const isSplit = keys.length > 1 && (isTooLong || (of === watches && error.code === "not_allowed"));
          if (isSplit) {
            if (isTooLong) listItems = Math.min(listItems, keys.length >> 1);
            else alone.add(key);
            retryAt = host.now();
          } else if (error.retry) retryLater();
          if (!of.refused(key, isSplit || error.retry) || isSplit) continue;
          // An overloaded node has done nothing, and the client only has to wait.
          if (error.retryAfterMs !== undefined) continue;
          if (of === rooms) host.tell("not_rejoined", { room: key, error });
          else if (!error.retry) {
            error.message = `${nameOf(key)}: ${error.message}`;
            host.tell("error", error);
          }
        } else if (rooms.rejoined(key, beginningOf(outcome))) {
          retry.reset();
          if (outcome.recovered === false) host.tell("gap", { stream: `room:${key}` });
        }
      }
      return true;
    },

    /**
     * Handles a presence reply. Reports changes that happened while there was no connection.
     * @param {any} said
     * @param {string[]} [watched] keys that the request subscribes to
     */
    presence({ id, online, room, count }, watched) {
      const list = take(asked, id);
      /** Returns whether the presence is new for a subscribed program. @param {string} key @param {boolean | number} is */
      const learn = (key, is) =>
        watched?.includes(key) ? watches.add(key, is) : watches.learn(key, is, list?.keys.includes(key) ? "in" : undefined);
      const [first = ""] = watched ?? list?.keys ?? [];
      for (const user in online) {
        const isNew = [learn(keyOf({ user }), online[user]), list && watches.learnOfMember(user, online[user])].includes(true);
        if (isNew && list) host.tell("presence_change", { user, online: online[user] });
      }
      if (first[0] === "m") {
        if (watched || watches.has(first)) watches.add(first, new Map(Object.entries(online ?? {})));
      } else if (room !== undefined && learn(keyOf({ room }), count) && list) host.tell("presence_change", { room, count, joined: [], left: [] });
      if (list) retry.reset();
    },
  };
}

/** Returns the user or room of a key. @param {string} key */
const nameOf = (key) => key.slice(1);

/**
 * Splits keys into lists, bounded in items and in bytes of their JSON.
 * @param {string[]} keys @param {number} itemsMax @param {number} bytesMax
 * @param {(key: string) => any} written returns what the request has for a key
 */
function lists(keys, itemsMax, bytesMax, written) {
  /** @type {string[][]} */
  const all = [];
  let bytes = 0;
  for (const key of keys) {
    const size = byteLength(textOf(written(key))) + 1;
    bytes += size;
    let last = all.at(-1);
    if (!last || last.length >= itemsMax || bytes > bytesMax) {
      all.push((last = []));
      bytes = LIST_BYTES + size;
    }
    last.push(key);
  }
  return all;
}
