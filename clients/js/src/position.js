// Stream positions. A position consists of an epoch and the offset of the last entry before it.

/** @typedef {import("../index.d.ts").Position} Position */

/**
 * Returns the position in a frame, if it has one.
 * @param {any} frame
 * @returns {Position | undefined}
 */
export const positionOf = ({ epoch, offset }) =>
  typeof epoch === "string" && typeof offset === "number" ? { epoch, offset } : undefined;

/**
 * Returns the position at which a join took effect. It is unknown if the join had no `since` and
 * the room was unavailable.
 * @param {any} result
 */
export const joinPositionOf = (result) =>
  result.epoch === "0" && result.recovered === undefined ? undefined : positionOf(result);

/**
 * Returns the later of two positions in the same epoch, or `next` if the epochs differ.
 * @param {Position | undefined} current
 * @param {Position} next
 */
export const advance = (current, next) =>
  current && current.epoch === next.epoch && current.offset > next.offset ? current : next;

/**
 * Returns whether `current` is known to be at or past `position`. Positions in different epochs are
 * not comparable.
 * @param {Position | undefined} current
 * @param {Record<string, any>} position a position, or an object that contains one
 */
export const hasReached = (current, { epoch, offset = Infinity }) =>
  !!current && current.epoch === epoch && offset <= current.offset;
