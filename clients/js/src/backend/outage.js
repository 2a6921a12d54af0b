// Tells an outage from the failures that a user can provoke. A request's own error cannot, because
// an overload or a slow callback also ends in a timeout or in `unreachable`.

/** @import { Nodes } from "./nodes.js" */

/** The key of `isUnavailable` on a `Backend`. It is not part of the public API. */
export const IS_UNAVAILABLE = Symbol.for("ringpost.isUnavailable");

/** Other failures to connect can be local, such as running out of file descriptors. */
const DOWN = ["ECONNREFUSED", "EHOSTUNREACH", "ENETUNREACH"];

/**
 * Returns whether every node is down, lacks a quorum, or knows of no owner for the room. In doubt,
 * Ringpost is available.
 * @param {Nodes} nodes
 * @param {string} room
 * @param {AbortSignal} signal
 */
export async function isUnavailable(nodes, room, signal) {
  for (const get of nodes.each(signal)) {
    if (!(await isUnavailableAt(get, room))) return false;
  }
  return true;
}

/**
 * @param {(path: string) => Promise<any>} get
 * @param {string} room
 */
async function isUnavailableAt(get, room) {
  try {
    const { quorum, partitions } = await get("/v1/cluster");
    if (quorum === false) return true;
    if (!partitions.unavailable) return false;
    // Unlike other reads, this one does not wait for the room to get an owner. An error with a cause
    // is this client's, not the node's.
    return await get(`/v1/rooms/${encodeURIComponent(room)}/members?limit=1`).then(
      () => false,
      (error) => error.code === "unreachable" && !error.cause,
    );
  } catch (/** @type {any} */ error) {
    return DOWN.includes(error.cause?.cause?.code);
  }
}
