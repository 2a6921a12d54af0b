// Positions in a stream: an epoch, and the offset of the last entry before the position.

/** @typedef {import("../index.d.ts").Position} Position */

/**
 * Returns the position in a node's message, if there is one.
 * @param {any} said
 * @returns {Position | undefined}
 */
export const positionOf = ({ epoch, offset }) =>
  typeof epoch === "string" && typeof offset === "number" ? { epoch, offset } : undefined;

/**
 * Returns where a join has begun. That is unknown if it had no `since`, and its room was unavailable.
 * @param {any} said the outcome of the join
 */
export const beginningOf = (said) => (said.epoch === "0" && said.recovered === undefined ? undefined : positionOf(said));

/**
 * Returns the later position within an epoch, and the new one if the epochs differ.
 * @param {Position | undefined} old
 * @param {Position} now
 */
export const further = (old, now) => (old && old.epoch === now.epoch && old.offset > now.offset ? old : now);

/**
 * Returns whether a position is certainly not after another one. Those of different epochs cannot be compared.
 * @param {Position | undefined} limit
 * @param {Record<string, any>} position a position, or something that has one
 */
export const isReached = (limit, { epoch, offset = Infinity }) => !!limit && limit.epoch === epoch && offset <= limit.offset;
