// The node cards, each with buttons to stop, kill and start its node.

import { cluster, ownerOf, sendCommand } from "./cluster.js";
import { titles } from "./desk.js";
import { announce, byId, cloneTemplate, find, isEnabled, percent, setEnabled, tint, write } from "./dom.js";

const NODES_MAX = 8;

/** The error from the last command, or an empty string if it succeeded. */
let lastError = "";

/**
 * For each node state, the states that its peers are expected to report.
 * @type {Record<string, string[]>}
 */
const EXPECTED_PEER_STATES = { running: ["alive"], stopping: ["leaving", "down"], stopped: ["down", "unknown"] };
/** @type {Record<string, string>} */
const ANNOUNCEMENTS = { stop: "is stopping", kill: "was killed", start: "restarted" };

/** @param {string[]} keys the users and rooms whose owners are shown */
export function drawNodes(keys) {
  const cards = byId("nodes");
  cluster.nodes.forEach((node, index) => drawCard(cards.children[index] ?? addCard(node.id), node, keys));
  setEnabled(byId("add-node"), cluster.nodes.length < NODES_MAX);
  const running = cluster.nodes.filter(({ state }) => state === "running");
  // Keep the link stable until the node it points to stops.
  const link = byId("dashboard");
  if (!running.some(({ admin }) => link.href === `${admin}/`)) link.href = running[0]?.admin ?? "";
  link.hidden = !running.length;
  const digests = new Set(running.flatMap(({ digest }) => digest ?? []));
  write(byId("agreement"), digests.size > 1 ? "Rebalancing…" : "");
  drawNotice();
}

export function bindAddNodeButton() {
  const button = byId("add-node");
  button.addEventListener("click", () => runCommand("/api/nodes", button, `n${cluster.nodes.length + 1} is joining`));
}

function drawNotice() {
  const stopped = cluster.nodes.filter(({ state }) => state === "stopped").length;
  const quorumNotice = !cluster.hasQuorum && 2 * stopped >= cluster.nodes.length ? "No quorum: messages are on hold. Start another node." : "";
  const clusterNotice = cluster.members.size ? quorumNotice : "No nodes are running. Start one.";
  const text = cluster.isReachable ? lastError || clusterNotice : "The demo has exited. Restart it with “ringpost demo”.";
  write(byId("notice"), text);
  byId("notice").hidden = !text;
}

/** @param {string} id */
function addCard(id) {
  const card = cloneTemplate("node-template");
  write(find(card, ".node-id"), id);
  tint(card, id);
  for (const button of card.querySelectorAll("button")) {
    const command = String(button.dataset.command);
    button.setAttribute("aria-label", `${button.textContent} ${id}`);
    button.addEventListener("click", () => runCommand(`/api/nodes/${id}/${command}`, button, `${id} ${ANNOUNCEMENTS[command]}`));
  }
  byId("nodes").append(card);
  return card;
}

/**
 * @param {any} card
 * @param {import("./cluster.js").Node} node
 * @param {string[]} keys
 */
function drawCard(card, { id, state, sessions, url }, keys) {
  const member = cluster.members.get(id);
  const isLeaving = member?.draining && member.state !== "down";
  const peerState = isLeaving ? "leaving" : (member?.state ?? "unknown");
  const isExpected = !cluster.members.size || EXPECTED_PEER_STATES[state]?.includes(peerState);
  // While a node is under-replicated, losing another node could lose messages.
  const replicas = member?.under_replicated ? `${member.under_replicated} missing` : "in sync";
  card.dataset.state = state;
  write(find(card, ".badge"), isExpected ? state : `${state}, seen as ${peerState}`);
  write(find(card, ".node-share"), percent(member?.share ?? 0));
  write(find(card, ".node-sessions"), String(sessions ?? "–"));
  write(find(card, ".node-replicas"), member && state !== "stopped" ? replicas : "–");
  write(find(card, ".node-owns"), keys.filter((key) => ownerOf(key) === id).map((key) => (titles.has(key) ? `“${titles.get(key)}”` : key)).join(", ") || "–");
  write(find(card, ".node-at"), new URL(url).host);
  const available = { stop: state === "running", kill: state !== "stopped", start: state === "stopped" };
  for (const [command, isAvailable] of Object.entries(available)) setEnabled(find(card, `[data-command=${command}]`), isAvailable);
}

/**
 * @param {string} path
 * @param {Element} button
 * @param {string} announcement
 */
async function runCommand(path, button, announcement) {
  if (!isEnabled(button)) return;
  setEnabled(button, false);
  const error = await sendCommand(path);
  lastError = error ?? "";
  announce(error ?? announcement);
  drawNotice();
}
