// Presence subscriptions to users, to rooms, and to the members of rooms.

import { Standing } from "./standing.js";

/** Returns the key of a user, a room or its members. @param {{user?: string, room?: string, members?: boolean}} of */
export const keyOf = ({ user, room, members }) => (room === undefined ? `u${user}` : `${members ? "m" : "r"}${room}`);

/** Whether a user is online, how many are in a room, or which members are online. @typedef {boolean | number | Map<string, boolean>} Known */
/** @typedef {import("./standing.js").Stage & {known: Known}} Watch */

/** @extends {Standing<Watch>} */
export class Watches extends Standing {
  /** Records the reply to a subscription. @param {string} key @param {Known} known */
  add(key, known) {
    this.set(key, { stage: "in", known });
  }

  /**
   * Records a user's or room's presence. Returns whether it is new for a subscribed program.
   * @param {string} key @param {boolean | number} known
   * @param {"in"} [stage] only for the reply to a subscription; other news leave an ended one to be requested again
   */
  learn(key, known, stage) {
    const watch = this.get(key);
    if (watch) this.set(key, { stage: stage ?? watch.stage, known });
    return !!watch && watch.known !== known;
  }

  /** Records a user's presence in all rooms whose members are watched. Returns whether it is new in one. @param {string} user @param {boolean} online */
  learnOfMember(user, online) {
    let isNew = false;
    for (const { known } of this.values()) {
      if (!(known instanceof Map && known.has(user))) continue;
      isNew ||= known.get(user) !== online;
      known.set(user, online);
    }
    return isNew;
  }

  /** Returns the keys of the subscriptions that cover one of these users. @param {string[]} users */
  covering(users) {
    const covers = (/** @type {[string, Watch]} */ [key, { known }]) =>
      users.some((user) => (known instanceof Map ? known.has(user) : key === keyOf({ user })));
    return [...this].filter(covers).map(([key]) => key);
  }
}
