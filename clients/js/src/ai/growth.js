// Hides the growth of answers from React.
//
// A store renders its component at once for each change, whatever the `throttle` of `useChat` says. A page that draws
// more slowly than the appends come would fall ever further behind.

import { headerOf } from "./turns.js";

/** @import { Room } from "../react/session.js" */

/** Returns a room whose snapshot stays the same while only open answers change. @param {Room} room @returns {Room} */
export function withoutGrowth(room) {
  let shown = room.idle();
  return {
    ...room,
    snapshot() {
      const now = room.snapshot();
      // The deepest place of a message is `conversation.last`, or an item of `messages`.
      if (!isAlike(shown, now, 2)) shown = now;
      return shown;
    },
  };
}

/** @param {any} one @param {any} other @param {number} depth the levels to compare by value @returns {boolean} */
function isAlike(one, other, depth) {
  if (one === other) return true;
  if (!one || !other || typeof one !== "object" || typeof other !== "object") return false;
  if (one.state === "open" && other.state === "open" && headerOf(one)) {
    // A response gets its ID from the chunk after the header.
    return one.offset === other.offset && one.body.length > 1 === other.body.length > 1;
  }
  const keys = Object.keys({ ...one, ...other });
  return depth > 0 && !(one instanceof Error) && keys.every((key) => isAlike(one[key], other[key], depth - 1));
}
