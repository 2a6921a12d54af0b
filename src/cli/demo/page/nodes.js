// A card for each node, with buttons to stop, kill and start it.

import { cluster, order, ownerOf } from "./cluster.js";
import { titles } from "./desk.js";
import { byId, copyOf, enable, find, isEnabled, percent, say, tint, write } from "./dom.js";

const NODES_MAX = 8;

/** The error message of the last order, if that failed. */
let complaint = "";

/** The states in which others may see a node, by its own state. @type {Record<string, string[]>} */
const EXPECTED = { running: ["alive"], stopping: ["leaving", "down"], stopped: ["down", "unknown"] };
/** @type {Record<string, string>} */
const DONE = { stop: "is stopping", kill: "was killed", start: "has started again" };

/** @param {string[]} keys the users and rooms whose owners are shown */
export function drawNodes(keys) {
  const cards = byId("nodes");
  cluster.nodes.forEach((node, index) => drawCard(cards.children[index] ?? addCard(node.id), node, keys));
  enable(byId("add-node"), cluster.nodes.length < NODES_MAX);
  const running = cluster.nodes.filter(({ state }) => state === "running");
  // The link changes only when its node ends.
  const link = byId("dashboard");
  if (!running.some(({ admin }) => link.href === `${admin}/`)) link.href = running[0]?.admin ?? "";
  link.hidden = !running.length;
  const versions = new Set(running.flatMap(({ digest }) => digest ?? []));
  write(byId("agreement"), versions.size > 1 ? "The nodes are changing it right now." : "");
  drawNotice();
}

export function listenForNodes() {
  const button = byId("add-node");
  button.addEventListener("click", () => have("/api/nodes", button, `n${cluster.nodes.length + 1} joins`));
}

function drawNotice() {
  const stopped = cluster.nodes.filter(({ state }) => state === "stopped").length;
  const few = !cluster.hasMajority && 2 * stopped >= cluster.nodes.length ? "Messages wait until most nodes run. Start another one." : "";
  const none = cluster.members.size ? few : "No node is running. Start one.";
  const text = cluster.answers ? complaint || none : "The demo has ended. Start it again with “ringpost demo”.";
  write(byId("notice"), text);
  byId("notice").hidden = !text;
}

/** @param {string} id */
function addCard(id) {
  const card = copyOf("node-template");
  write(find(card, ".node-id"), id);
  tint(card, id);
  for (const button of card.querySelectorAll("button")) {
    const what = String(button.dataset.order);
    button.setAttribute("aria-label", `${button.textContent} ${id}`);
    button.addEventListener("click", () => have(`/api/nodes/${id}/${what}`, button, `${id} ${DONE[what]}`));
  }
  byId("nodes").append(card);
  return card;
}

/** @param {any} card @param {import("./cluster.js").Node} node @param {string[]} keys */
function drawCard(card, { id, state, sessions, url }, keys) {
  const member = cluster.members.get(id);
  const isLeaving = member?.draining && member.state !== "down";
  const seen = isLeaving ? "leaving" : (member?.state ?? "unknown");
  const isExpected = !cluster.members.size || EXPECTED[state]?.includes(seen);
  // While copies are missing, the loss of another node could lose messages.
  const copies = member?.under_replicated ? `${member.under_replicated} to make` : "all made";
  card.dataset.state = state;
  write(find(card, ".badge"), isExpected ? state : `${state}, seen as ${seen}`);
  write(find(card, ".node-share"), percent(member?.share ?? 0));
  write(find(card, ".node-sessions"), String(sessions ?? "–"));
  write(find(card, ".node-copies"), member && state !== "stopped" ? copies : "–");
  write(find(card, ".node-owns"), keys.filter((key) => ownerOf(key) === id).map((key) => (titles.has(key) ? `“${titles.get(key)}”` : key)).join(", ") || "–");
  write(find(card, ".node-at"), new URL(url).host);
  const can = { stop: state === "running", kill: state !== "stopped", start: state === "stopped" };
  for (const [what, may] of Object.entries(can)) enable(find(card, `[data-order=${what}]`), may);
}

/** @param {string} path @param {Element} button @param {string} done */
async function have(path, button, done) {
  if (!isEnabled(button)) return;
  enable(button, false);
  const wrong = await order(path);
  complaint = wrong ?? "";
  say(wrong ?? done);
  drawNotice();
}
