// Renders a message's route: the sender's node, the room's owner, then the recipient's node.

import { cluster, nextPoll, ownerOf } from "./cluster.js";
import { chip, duration, make, now } from "./dom.js";

/**
 * When and where a message was sent, and the ring digest at that time.
 * @typedef {{at: number, node?: string, digest: string}} Origin
 */

/** A slower message is assumed to have waited for its sender or recipient to reconnect. */
const DIRECT_MS = 1500;

/**
 * Returns the metadata that recipients need to draw a message's route.
 * @param {string | undefined} node
 * @returns {Origin}
 */
export const originAt = (node) => ({ at: now(), node, digest: cluster.ring.digest });

/**
 * Renders the route of a message that has just arrived. Waits for the next poll first, because the
 * message may arrive before the page learns of a ring change.
 * @param {Origin} origin
 * @param {string} room
 * @param {string | undefined} recipientNode the recipient's node
 */
export async function drawRoute(origin, room, recipientNode) {
  const elapsed = now() - origin.at;
  await nextPoll();
  const owner = ownerOf(room);
  const nodes = [origin.node, owner, recipientNode].flatMap((node, index, all) => (node && node !== all[index - 1] ? [node] : []));
  const isRunning = (/** @type {string} */ id) => cluster.nodes.some((node) => node.id === id && node.state !== "stopped");
  const changed = origin.digest !== cluster.ring.digest || !nodes.every(isRunning);
  if (changed || elapsed > DIRECT_MS || !origin.node || !owner) {
    return make("span", "route", `${duration(elapsed)}: ${changed ? "ring changed in transit" : "waited for a connection"}`);
  }
  return make("span", "route", ...nodes.flatMap((node) => [" → ", chip(node)]).slice(1), ` · ${duration(elapsed)}`);
}
