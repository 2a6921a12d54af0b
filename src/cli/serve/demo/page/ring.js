// Draws the ring to scale, showing the segments that each node owns and the positions of this
// page's users and open conversations.

import { cluster, ownerOf } from "./cluster.js";
import { titleOf } from "./desk.js";
import { byId, percent, point, svg, tint } from "./dom.js";

/** @typedef {{x: number, y: number}} Point */

/** Radius of the ring itself, on which users and rooms are marked. */
const RING_RADIUS = 112;
/** Radius of the inner circle on which the nodes are placed. */
const NODE_ORBIT_RADIUS = 56;
const NODE_RADIUS = 20;
const LABEL_RADIUS = 127;
/** The minimum extent of the view box from the center. It grows to fit the labels. */
const [HALF_WIDTH, HALF_HEIGHT] = [180, 140];

/** Digest of the currently rendered ring. */
let drawnDigest = "";

/**
 * @param {{user: string, node: string | undefined}[]} users
 * @param {string[]} rooms
 */
export function drawRing(users, rooms) {
  if (drawnDigest !== cluster.ring.digest) byId("parts").replaceChildren(...segmentPaths(cluster.ring));
  drawnDigest = cluster.ring.digest;
  byId("ring-nodes").replaceChildren(...cluster.nodes.map(({ id }) => drawNode(id)));
  /** @type {Point[]} */
  const labels = [];
  const marks = users.flatMap(({ user, node }) => drawMarker(user, "user", node, labels));
  byId("marks").replaceChildren(...marks, ...rooms.flatMap((room) => drawMarker(room, "room", undefined, labels)));
  fitLabels();
  const shares = cluster.ring.nodes.map((id) => `${id} ${percent(cluster.members.get(id)?.share ?? 0)}`);
  const owned = users.map(({ user }) => `${user} on ${ownerOf(user) ?? "no node"}`);
  byId("ring").setAttribute("aria-label", `Hash ring: ${[...shares, ...owned].join(", ") || "empty"}`);
}

/**
 * Expands the view box so that long or stacked labels are not clipped, keeping the ring
 * horizontally centered.
 */
function fitLabels() {
  const { x, y, width, height } = byId("marks").getBBox();
  const side = Math.max(HALF_WIDTH, -x, x + width);
  const [top, bottom] = [Math.min(-HALF_HEIGHT, y), Math.max(HALF_HEIGHT, y + height)];
  byId("ring").setAttribute("viewBox", `${-side} ${top} ${2 * side} ${bottom - top}`);
}

/**
 * Returns one path per node, with an arc for each contiguous run of its segments.
 * @param {import("./cluster.js").Ring} ring
 */
function segmentPaths({ nodes, parts }) {
  /** @type {string[]} */
  const paths = nodes.map(() => "");
  for (let start = 0, end = 0; start < parts.length; start = end) {
    while (end < parts.length && parts[end] === parts[start]) end += 1;
    // Draw two arcs, because a single SVG arc cannot form a full circle.
    const [from, middle, to] = [start, (start + end) / 2, end].map((part) => point(RING_RADIUS, part / parts.length));
    paths[parts[start]] += `M${from.x} ${from.y}` + [middle, to].map(({ x, y }) => `A${RING_RADIUS} ${RING_RADIUS} 0 0 1 ${x} ${y}`).join("");
  }
  return nodes.map((id, index) => {
    const path = svg("path", { d: paths[index], class: "part tinted" });
    tint(path, id);
    return path;
  });
}

/**
 * Returns a node's position, which does not change when the node goes down.
 * @param {string | undefined} id
 */
function nodePosition(id) {
  const index = cluster.nodes.findIndex((node) => node.id === id);
  return index < 0 ? undefined : point(cluster.nodes.length > 1 ? NODE_ORBIT_RADIUS : 0, index / cluster.nodes.length);
}

/** @param {string} id */
function drawNode(id) {
  const { x, y } = nodePosition(id) ?? point(0, 0);
  const { share = 0, state, draining } = cluster.members.get(id) ?? {};
  // A node that keeps crashing is assigned no users for a while, even though it is alive.
  const status = state === "alive" && !draining ? "standby" : "gone";
  const group = svg(
    "g",
    { class: `ring-node tinted ${share ? state : "gone"}` },
    svg("circle", { cx: x, cy: y, r: NODE_RADIUS }),
    svg("text", { x, y: y - 1, class: "name" }, id),
    svg("text", { x, y: y + 9, class: "share" }, share ? percent(share) : status),
  );
  tint(group, id);
  return group;
}

/**
 * Returns the marker for a user or room, with a line to its owner. A user with a guest session gets
 * a second line to the node it is connected to.
 * @param {string} key
 * @param {"user" | "room"} kind
 * @param {string | undefined} node
 * @param {Point[]} labels positions of the labels placed so far
 */
function drawMarker(key, kind, node, labels) {
  const at = cluster.places.get(key)?.at;
  if (at === undefined) return [];
  const [rim, owner, side] = [point(RING_RADIUS, at), ownerOf(key), Math.sin(at * 2 * Math.PI)];
  const mark = svg(
    "g",
    { class: `mark tinted ${kind}` },
    ...lineTo(owner, rim, "to-owner"),
    ...lineTo(node === owner ? undefined : node, rim, "to-node"),
    svg("circle", { cx: rim.x, cy: rim.y, r: 5 }),
    svg("text", { ...placeLabel(labels, at), class: side > 0.4 ? "right" : side < -0.4 ? "left" : "middle" }, titleOf(key)),
  );
  tint(mark, owner);
  return [mark];
}

/**
 * Returns a label position that does not overlap any in `labels`, and adds it to them.
 * @param {Point[]} labels
 * @param {number} at
 */
function placeLabel(labels, at) {
  const label = point(LABEL_RADIUS, at);
  const shift = label.y < 0 ? -11 : 11;
  while (labels.some(({ x, y }) => Math.abs(x - label.x) < 42 && Math.abs(y - label.y) < 11)) label.y += shift;
  labels.push(label);
  // SVG positions text by its baseline.
  return { x: label.x, y: label.y + (shift < 0 ? 2 : 6) };
}

/**
 * Returns a line from `from` to the edge of a node's circle, or nothing if the node is unknown.
 * @param {string | undefined} node
 * @param {Point} from
 * @param {string} className
 */
function lineTo(node, from, className) {
  const to = nodePosition(node);
  if (!to) return [];
  const fraction = 1 - NODE_RADIUS / Math.hypot(to.x - from.x, to.y - from.y);
  const [x2, y2] = [from.x + (to.x - from.x) * fraction, from.y + (to.y - from.y) * fraction];
  return [svg("line", { x1: from.x, y1: from.y, x2, y2, class: className })];
}
