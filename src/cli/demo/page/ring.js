// The ring, to scale, with the parts that each node owns and the places of this page's users and open conversations.

import { cluster, ownerOf } from "./cluster.js";
import { titleOf } from "./desk.js";
import { byId, percent, point, svg, tint } from "./dom.js";

/** @typedef {{x: number, y: number}} Point */

/** Radius of the circle with the keys. */
const RIM = 112;
/** Radius of the circle with the nodes. */
const NODES = 56;
const NODE_SIZE = 20;
const LABELS = 127;
/** Half the width and half the height of the drawing, unless its labels need more. */
const [HALF_WIDTH, HALF_HEIGHT] = [180, 140];

/** Digest of the ring that is drawn. */
let drawn = "";

/** @param {{user: string, node: string | undefined}[]} people @param {string[]} rooms */
export function drawRing(people, rooms) {
  if (drawn !== cluster.ring.digest) byId("parts").replaceChildren(...partsOf(cluster.ring));
  drawn = cluster.ring.digest;
  byId("stands").replaceChildren(...cluster.nodes.map(({ id }) => standOf(id)));
  /** @type {Point[]} */
  const labels = [];
  const marks = people.flatMap(({ user, node }) => markOf(user, "user", node, labels));
  byId("marks").replaceChildren(...marks, ...rooms.flatMap((room) => markOf(room, "room", undefined, labels)));
  fitLabels();
  const shares = cluster.ring.nodes.map((id) => `${id} ${percent(cluster.members.get(id)?.share ?? 0)}`);
  const owned = people.map(({ user }) => `${user} at ${ownerOf(user) ?? "nobody"}`);
  byId("ring").setAttribute("aria-label", `The ring: ${[...shares, ...owned].join(", ") || "empty"}`);
}

/** Enlarges the drawing where long or stacked labels would be cut off. The ring stays in the middle. */
function fitLabels() {
  const { x, y, width, height } = byId("marks").getBBox();
  const side = Math.max(HALF_WIDTH, -x, x + width);
  const [top, bottom] = [Math.min(-HALF_HEIGHT, y), Math.max(HALF_HEIGHT, y + height)];
  byId("ring").setAttribute("viewBox", `${-side} ${top} ${2 * side} ${bottom - top}`);
}

/** Returns a path for each node, with an arc for each run of its parts. @param {import("./cluster.js").Ring} ring */
function partsOf({ nodes, parts }) {
  /** @type {string[]} */
  const paths = nodes.map(() => "");
  for (let begin = 0, end = 0; begin < parts.length; begin = end) {
    while (end < parts.length && parts[end] === parts[begin]) end += 1;
    // Two arcs, since an arc cannot be a full circle.
    const [from, middle, to] = [begin, (begin + end) / 2, end].map((part) => point(RIM, part / parts.length));
    paths[parts[begin]] += `M${from.x} ${from.y}` + [middle, to].map(({ x, y }) => `A${RIM} ${RIM} 0 0 1 ${x} ${y}`).join("");
  }
  return nodes.map((id, index) => {
    const path = svg("path", { d: paths[index], class: "part tinted" });
    tint(path, id);
    return path;
  });
}

/** Returns the place of a node, which it keeps while it is down. @param {string | undefined} id */
function placeOf(id) {
  const index = cluster.nodes.findIndex((node) => node.id === id);
  return index < 0 ? undefined : point(cluster.nodes.length > 1 ? NODES : 0, index / cluster.nodes.length);
}

/** @param {string} id */
function standOf(id) {
  const { x, y } = placeOf(id) ?? point(0, 0);
  const { share = 0, state, draining } = cluster.members.get(id) ?? {};
  // A node that has crashed again and again gets no users for a while.
  const why = state === "alive" && !draining ? "aside" : "gone";
  const stand = svg(
    "g",
    { class: `stand tinted ${share ? state : "gone"}` },
    svg("circle", { cx: x, cy: y, r: NODE_SIZE }),
    svg("text", { x, y: y - 1, class: "name" }, id),
    svg("text", { x, y: y + 9, class: "part-of" }, share ? percent(share) : why),
  );
  tint(stand, id);
  return stand;
}

/**
 * Returns the mark of a user or a room on the rim, with a line to the owner. Guests have a second line to their node.
 * @param {string} key @param {"user" | "room"} kind @param {string | undefined} node @param {Point[]} labels those of other marks
 */
function markOf(key, kind, node, labels) {
  const at = cluster.places.get(key)?.at;
  if (at === undefined) return [];
  const [rim, owner, side] = [point(RIM, at), ownerOf(key), Math.sin(at * 2 * Math.PI)];
  const mark = svg(
    "g",
    { class: `mark tinted ${kind}` },
    ...lineTo(owner, rim, "to-owner"),
    ...lineTo(node === owner ? undefined : node, rim, "to-node"),
    svg("circle", { cx: rim.x, cy: rim.y, r: 5 }),
    svg("text", { ...apart(labels, at), class: side > 0.4 ? "right" : side < -0.4 ? "left" : "middle" }, titleOf(key)),
  );
  tint(mark, owner);
  return [mark];
}

/** Returns a place for a label that covers no other label. @param {Point[]} labels @param {number} at */
function apart(labels, at) {
  const label = point(LABELS, at);
  const away = label.y < 0 ? -11 : 11;
  while (labels.some(({ x, y }) => Math.abs(x - label.x) < 42 && Math.abs(y - label.y) < 11)) label.y += away;
  labels.push(label);
  // The point is the text's baseline.
  return { x: label.x, y: label.y + (away < 0 ? 2 : 6) };
}

/** Returns a line to the edge of a node, if there is one. @param {string | undefined} node @param {Point} from @param {string} name */
function lineTo(node, from, name) {
  const to = placeOf(node);
  if (!to) return [];
  const part = 1 - NODE_SIZE / Math.hypot(to.x - from.x, to.y - from.y);
  const [x2, y2] = [from.x + (to.x - from.x) * part, from.y + (to.y - from.y) * part];
  return [svg("line", { x1: from.x, y1: from.y, x2, y2, class: name })];
}
