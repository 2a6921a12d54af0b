// Presence subscriptions ("watches") and their last known values. A watch covers a user, a room, or
// a room's members.

import { StandingRequests } from "./standing.js";

/**
 * Returns a watch's key: the name, prefixed with `u` (user), `r` (room) or `m` (room members).
 * @param {{user?: string, room?: string, members?: boolean}} of
 */
export const keyOf = ({ user, room, members }) =>
  room === undefined ? `u${user}` : `${members ? "m" : "r"}${room}`;

/**
 * Whether a user is online, how many users are in a room, or which members are online.
 * @typedef {boolean | number | Map<string, boolean>} Known
 */
/** @typedef {import("./standing.js").Stage & {known: Known}} Watch */

/** @extends {StandingRequests<Watch>} */
export class Watches extends StandingRequests {
  /**
   * Records a successful subscription.
   * @param {string} key
   * @param {Known} known
   */
  add(key, known) {
    this.set(key, { stage: "active", known });
  }

  /**
   * Updates the presence of a watched user or room. Returns whether it changed.
   * @param {string} key
   * @param {boolean | number} known
   * @param {"active"} [stage] passed only for a subscription reply. Other updates must not
   *   reactivate an ended subscription, which still needs to be renewed
   */
  update(key, known, stage) {
    const watch = this.get(key);
    if (watch) this.set(key, { stage: stage ?? watch.stage, known });
    return !!watch && watch.known !== known;
  }

  /**
   * Updates a user's presence in every member watch. Returns whether it changed in any of them.
   * @param {string} user
   * @param {boolean} online
   */
  updateMember(user, online) {
    let isNew = false;
    for (const { known } of this.values()) {
      if (!(known instanceof Map && known.has(user))) continue;
      isNew ||= known.get(user) !== online;
      known.set(user, online);
    }
    return isNew;
  }

  /**
   * Returns the keys of the subscriptions that cover one of these users.
   * @param {string[]} users
   */
  covering(users) {
    const covers = (/** @type {[string, Watch]} */ [key, { known }]) =>
      users.some((user) => (known instanceof Map ? known.has(user) : key === keyOf({ user })));
    return [...this].filter(covers).map(([key]) => key);
  }
}
