// Finds the rooms that have changed since they were listed, without downloading the others. See
// "Find changed rooms" in docs/reference/conversation-protocol.md.

const MODULUS = 2 ** 48;
const BUCKETS_MAX = 1024;
/**
 * Each bucket adds a sum to the request, and each changed room adds up to two buckets of names to
 * the reply.
 */
const ROOMS_PER_BUCKET = 16;

/** @typedef {{buckets: number[], tags: [room: string, tag: number][]}} Difference */

/**
 * Returns the `sums` for a request, or `undefined` if the list is so short that reading it again
 * costs less than a second round trip.
 * @param {Iterable<{listed?: {tag: number}}>} rooms
 */
export function sumsOf(rooms) {
  const tags = [...rooms].flatMap(({ listed }) => listed?.tag ?? []);
  if (tags.length <= ROOMS_PER_BUCKET) return undefined;
  const count = Math.min(Math.ceil(tags.length / ROOMS_PER_BUCKET), BUCKETS_MAX);
  /** @type {number[]} */
  const sums = Array(count).fill(0);
  for (const tag of tags) sums[tag % count] = (sums[tag % count] + tag) % MODULUS;
  return sums;
}

/**
 * Returns the rooms to request by name. All others are as they were listed.
 * @param {Map<string, {listed?: {tag: number}}>} rooms
 * @param {number[]} sums those of the request
 * @param {{changed: Difference, unavailable?: string[]}} reply
 */
export function changedRooms(rooms, sums, { changed: { buckets, tags }, unavailable }) {
  const differing = new Set(buckets);
  const changed = new Set(unavailable);
  const current = new Map(tags);
  for (const [room, { listed }] of rooms) {
    if (!listed || (differing.has(listed.tag % sums.length) && !current.has(room))) changed.add(room);
  }
  for (const [room, tag] of tags) if (rooms.get(room)?.listed?.tag !== tag) changed.add(room);
  return changed;
}
