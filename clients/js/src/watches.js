// Presence subscriptions to users and rooms.

import { Standing } from "./standing.js";

/** Returns the key of a user or room. @param {{user?: string, room?: string}} of */
export const keyOf = ({ user, room }) => (room === undefined ? `u${user}` : `r${room}`);

/** @typedef {import("./standing.js").Stage & {known: boolean | number}} Watch */

/** @extends {Standing<Watch>} */
export class Watches extends Standing {
  /** Records the reply to a subscription. @param {string} key @param {boolean | number} known */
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
}
