// The route of a message: the sender's node, the room's owner, the reader's node.

import { cluster, ownerOf, seenAgain } from "./cluster.js";
import { chip, duration, make, now } from "./dom.js";

/** Where and when a message began, and the ring at that time. @typedef {{at: number, node?: string, digest: string}} Start */

/** A message that took longer has waited for its sender or its reader. */
const DIRECT_MS = 1500;

/** Returns what a message carries so that its readers can draw its route. @param {string | undefined} node @returns {Start} */
export const startAt = (node) => ({ at: now(), node, digest: cluster.ring.digest });

/**
 * Draws the route of a message that has just arrived, after the next poll of the ring: a message may arrive before the page
 * learns of a change.
 * @param {Start} start @param {string} room @param {string | undefined} here the reader's node
 */
export async function drawWay(start, room, here) {
  const took = now() - start.at;
  await seenAgain();
  const owner = ownerOf(room);
  const nodes = [start.node, owner, here].flatMap((node, index, all) => (node && node !== all[index - 1] ? [node] : []));
  const runs = (/** @type {string} */ id) => cluster.nodes.some((node) => node.id === id && node.state !== "stopped");
  const changed = start.digest !== cluster.ring.digest || !nodes.every(runs);
  if (changed || took > DIRECT_MS || !start.node || !owner) {
    return make("span", "way", `${duration(took)}: ${changed ? "a node came or went meanwhile" : "it waited for a connection"}`);
  }
  return make("span", "way", ...nodes.flatMap((node) => [" → ", chip(node)]).slice(1), ` · ${duration(took)}`);
}
