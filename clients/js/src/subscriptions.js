// Restores joined rooms and presence subscriptions after a reconnect. Each new connection requests
// them in batches, and temporary rejections are retried with backoff.

import { createBackoff } from "./backoff.js";
import { errorFromWire } from "./errors.js";
import { joinPositionOf, positionOf } from "./position.js";
import { keyOf, Watches } from "./watches.js";
import { byteLength, newId, take, toJson } from "./wire.js";

/** @typedef {import("./machine.js").Host} Host */
/** @typedef {import("./rooms.js").Rooms} Rooms */

/** Backoff bounds for retries. A room takes about a second to fail over to a new owner. */
const RETRY_MIN_MS = 100;
const RETRY_MAX_MS = 5_000;
/** Upper bound on the size of a batch request excluding its items, in bytes. */
const BATCH_OVERHEAD_BYTES = 128;
/**
 * Initial batch size, halved whenever a node rejects a batch as too large. By default, nodes accept
 * 256 users.
 */
const BATCH_SIZE = 100;

/**
 * @param {Host} host
 * @param {Rooms} rooms
 */
export function createSubscriptions(host, rooms) {
  const watches = new Watches();
  const backoff = createBackoff(RETRY_MIN_MS, RETRY_MIN_MS, RETRY_MAX_MS);
  let batchSize = BATCH_SIZE;
  /**
   * Users from a batch that was rejected with `not_allowed`. Each is retried individually, so that
   * one forbidden user does not block the rest.
   * @type {Set<string>}
   */
  const isolated = new Set();
  /** When to retry everything that was temporarily rejected. */
  let retryAt = Infinity;
  /**
   * Pending batch requests on the current connection, by ID.
   * @type {Map<string, {registry: Rooms | Watches, keys: string[]}>}
   */
  const pending = new Map();

  function retryLater() {
    retryAt = Math.min(retryAt, host.now() + backoff.next(host.random()));
  }

  /**
   * Handles the node ending a room or subscription. Schedules a new request if `again` is set, and
   * removes the entry otherwise.
   * @param {Rooms | Watches} registry
   * @param {string} key
   * @param {boolean} again
   */
  function ended(registry, key, again) {
    registry.markPending(key);
    if (registry.reject(key, again) && again) retryLater();
  }

  return {
    watches,
    ended,
    retryLater,
    /**
     * Renews every subscription that covers one of these users. A node keeps only one subscription
     * per user, so unsubscribing from one room's members also affects other rooms that share a
     * member.
     * @param {string[]} users
     */
    renew: (users) => watches.covering(users).forEach((key) => ended(watches, key, true)),
    retryAt: () => retryAt,
    /** Returns whether a batch request is pending. */
    hasPending: () => pending.size > 0,

    /** Resets the per-connection state. */
    offline() {
      rooms.offline();
      watches.offline();
      pending.clear();
      isolated.clear();
      retryAt = Infinity;
    },

    /**
     * Requests every room and subscription that is inactive on the current connection.
     * @param {number} bytesMax maximum size of a request
     * @param {(request: object) => void} write
     */
    restore(bytesMax, write) {
      retryAt = Infinity;
      /**
       * @param {Rooms | Watches} registry
       * @param {string[]} keys
       * @param {object} request
       */
      const send = (registry, keys, request) => {
        const id = newId();
        keys.forEach((key) => registry.markPending(key));
        pending.set(id, { registry, keys });
        write({ ...request, id });
      };
      const toJoin = (/** @type {string} */ room) => ({ room, since: rooms.get(room)?.arrived });
      for (const keys of batches(rooms.inactiveKeys(), batchSize, bytesMax, toJoin)) {
        send(rooms, keys, { type: "join", rooms: keys.map(toJoin) });
      }
      const presence = { type: "presence", subscribe: true };
      const [users, roomKeys, memberKeys] = ["u", "r", "m"].map((kind) =>
        watches.inactiveKeys().filter((key) => key[0] === kind),
      );
      for (const isIsolated of [false, true]) {
        const group = users.filter((key) => isolated.has(key) === isIsolated);
        for (const keys of batches(group, isIsolated ? 1 : batchSize, bytesMax, nameOf)) {
          send(watches, keys, { ...presence, users: keys.map(nameOf) });
        }
      }
      for (const key of roomKeys) send(watches, [key], { ...presence, room: nameOf(key) });
      for (const key of memberKeys) {
        send(watches, [key], { ...presence, room: nameOf(key), members: true });
      }
    },

    /**
     * Handles a receipt. Returns `false` if it is not for a batch request.
     * @param {any} reply
     */
    onReceipt(reply) {
      const batch = take(pending, reply.id);
      if (!batch) return false;
      const { registry, keys } = batch;
      for (const key of keys) {
        const outcome = reply.rooms?.find((/** @type {any} */ { room }) => room === key) ?? reply;
        if (outcome.error || !positionOf(outcome)) {
          const error = errorFromWire(outcome.error);
          const isTooLarge = error.code === "too_large";
          // A smaller batch may be accepted.
          const shouldSplit =
            keys.length > 1 &&
            (isTooLarge || (registry === watches && error.code === "not_allowed"));
          if (shouldSplit) {
            if (isTooLarge) batchSize = Math.min(batchSize, keys.length >> 1);
            else isolated.add(key);
            retryAt = host.now();
          } else if (error.retry) {
            retryLater();
          }
          if (!registry.reject(key, shouldSplit || error.retry) || shouldSplit) continue;
          // Overload is not reported to the application, because the client only has to wait and
          // retry.
          if (error.retryAfterMs !== undefined) continue;
          if (registry === rooms) {
            host.emit("not_rejoined", { room: key, error });
          } else if (!error.retry) {
            error.message = `${nameOf(key)}: ${error.message}`;
            host.emit("error", error);
          }
        } else if (rooms.onRejoined(key, joinPositionOf(outcome))) {
          backoff.reset();
          if (outcome.recovered === false) host.emit("gap", { stream: `room:${key}` });
        }
      }
      return true;
    },

    /**
     * Handles a presence reply, and emits any changes that happened while disconnected.
     * @param {any} reply
     * @param {string[]} [watched] keys that the request subscribes to
     */
    onPresence({ id, online, room, count }, watched) {
      const batch = take(pending, id);
      /**
       * Records a presence value, and returns whether a subscribed value changed.
       * @param {string} key
       * @param {boolean | number} value
       */
      const record = (key, value) =>
        watched?.includes(key)
          ? watches.add(key, value)
          : watches.update(key, value, batch?.keys.includes(key) ? "active" : undefined);
      const [first = ""] = watched ?? batch?.keys ?? [];
      for (const user in online) {
        const userChanged = record(keyOf({ user }), online[user]);
        if (!batch) continue;
        const memberChanged = watches.updateMember(user, online[user]);
        if (userChanged || memberChanged) {
          host.emit("presence_change", { user, online: online[user] });
        }
      }
      if (first[0] === "m") {
        if (watched || watches.has(first)) {
          watches.add(first, new Map(Object.entries(online ?? {})));
        }
      } else if (room !== undefined && record(keyOf({ room }), count) && batch) {
        host.emit("presence_change", { room, count, joined: [], left: [] });
      }
      if (batch) backoff.reset();
    },
  };
}

/**
 * Returns the user or room name in a key.
 * @param {string} key
 */
const nameOf = (key) => key.slice(1);

/**
 * Splits keys into batches that are limited in both item count and JSON size.
 * @param {string[]} keys
 * @param {number} itemsMax
 * @param {number} bytesMax
 * @param {(key: string) => any} toItem converts a key to its form in the request
 */
function batches(keys, itemsMax, bytesMax, toItem) {
  /** @type {string[][]} */
  const all = [];
  let bytes = 0;
  for (const key of keys) {
    const size = byteLength(toJson(toItem(key))) + 1;
    bytes += size;
    let last = all.at(-1);
    if (!last || last.length >= itemsMax || bytes > bytesMax) {
      all.push((last = []));
      bytes = BATCH_OVERHEAD_BYTES + size;
    }
    last.push(key);
  }
  return all;
}
