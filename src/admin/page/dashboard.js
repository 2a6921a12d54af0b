// The dashboard: polls its node every second for the cluster's state and the metrics, draws both, and looks users up.

import { byId, count, make, percent, point, svg, tint, write } from "./dom.js";

/**
 * @typedef {{
 *   id: string, generation: number, state: string, draining: boolean, url: string, peer: string, weight: number, share: number,
 *   zone?: string, under_replicated: number,
 * }} Member
 */

const EVERY_MS = 1_000;
/** Number of answers that a rate is computed from. */
const SAMPLES_MAX = 5;
const EVENTS_MAX = 200;
const TIMEOUT_MS = 5_000;
const LOOKUP_MS = 5_000;
/** More labels on the ring would overlap. */
const LABELS_MAX = 16;
/** Name of the user's API key in the storage of the browser's tab. */
const KEY = "ringpost-api-key";

/** Metrics by name and the time of each answer, oldest first. @type {{at: number, values: Map<string, number>}[]} */
let samples = [];
/** The last state of each member and, under an empty id, of all copies. @type {Map<string, string>} */
let known = new Map();

/** Sends a request to the node, with the user's key. @param {string} path */
function ask(path) {
  const key = sessionStorage.getItem(KEY);
  /** @type {Record<string, string>} */
  const headers = key ? { Authorization: `Bearer ${key}` } : {};
  return fetch(path, { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
}

async function poll() {
  const answers = await Promise.all(["/v1/cluster", "/metrics"].map(ask)).catch(() => []);
  const [cluster, metrics] = answers;
  if (cluster?.status === 401) return wantKey(sessionStorage.getItem(KEY) !== null ? "The node does not know this key." : "");
  const [seen, text] = await Promise.all([cluster?.json(), metrics?.text()]).catch(() => []);
  setTimeout(poll, EVERY_MS);
  const isLive = cluster?.ok && seen && text;
  byId("status").dataset.state = isLive ? "live" : "lost";
  write(byId("status"), isLive ? "live" : "this node does not answer: trying again, or open the dashboard of another node");
  if (!isLive) return;
  write(byId("node"), seen.node);
  write(byId("digest"), seen.digest);
  document.title = `${seen.node} · Ringpost`;
  drawTotals(seen.members, text);
  drawRing(seen.members);
  drawMembers(seen.members);
  noteChanges(seen.members);
}

/** @param {Member[]} members */
const underReplicated = (members) => members.reduce((sum, member) => sum + member.under_replicated, 0);

/** @param {Member[]} members @param {string} text the metrics */
function drawTotals(members, text) {
  const values = [...text.matchAll(/^ringpost_(\w+) (\d+)$/gm)];
  samples.push({ at: performance.now(), values: new Map(values.map(([, name, value]) => [name, Number(value)])) });
  samples = samples.slice(-SAMPLES_MAX);
  const [first, now] = [samples[0], samples[samples.length - 1]];
  const value = (/** @type {string} */ name, { values } = now) => values.get(name) ?? 0;
  /** Sum of some counters per second. A counter that went back belongs to a restarted node. @param {string[]} names */
  const rate = (...names) => {
    const more = names.reduce((sum, name) => sum + Math.max(0, value(name) - value(name, first)), 0);
    return now.at > first.at ? `${count((more * 1000) / (now.at - first.at))}/s` : "–";
  };
  const alive = members.filter(({ state }) => state === "alive").length;
  /** @type {[string, string, boolean?][]} */
  const totals = [
    ["Nodes alive", alive === members.length ? count(alive) : `${count(alive)} of ${count(members.length)}`, alive < members.length],
    ["Under-replicated", count(underReplicated(members)), underReplicated(members) > 0],
    ["Sessions here", count(value("sessions"))],
    ["Messages in", rate("messages_in_total", "messages_of_backends_total")],
    ["Messages out", rate("messages_out_total")],
    ["Forwarded", rate("forwarded_total")],
    ["Pending sends", count(value("messages_pending"))],
    ["Bytes stored", count(value("inbox_bytes"))],
  ];
  const boxes = totals.map(([name, total, isBad]) => make("div", isBad ? "total bad" : "total", make("dt", "", name), make("dd", "", total)));
  write(byId("totals"), ...boxes);
}

/** @param {number} from @param {number} to */
function band(from, to) {
  // An arc cannot be a full circle: both ends would be the same point.
  const end = Math.min(to, from + 0.9999);
  const large = end - from > 0.5 ? 1 : 0;
  const corners = [point(60, from), point(60, end), point(90, end), point(90, from)];
  const [a, b, c, d] = corners.map(({ x, y }) => `${x} ${y}`);
  return `M${a}A60 60 0 ${large} 1 ${b}L${c}A90 90 0 ${large} 0 ${d}Z`;
}

/** @param {{ id: string, share: number }[]} members */
function drawRing(members) {
  const owning = members.filter(({ share }) => share > 0);
  const names = owning.map(({ id, share }) => `${id} ${percent(share)}`);
  let from = 0;
  const parts = owning.flatMap(({ id, share }, index) => {
    const path = svg("path", { d: band(from, from + share) }, svg("title", {}, names[index]));
    tint(path, id);
    const label = svg("text", point(102, from + share / 2), id.length > 8 ? `${id.slice(0, 7)}…` : id);
    from += share;
    return owning.length > LABELS_MAX ? [path] : [path, label];
  });
  write(byId("ring"), ...parts);
  byId("ring").setAttribute("aria-label", `Shares of the ring: ${names.join(", ") || "none"}`);
}

/** @param {Member} member */
const stateOf = ({ state, draining }) => (state === "alive" && draining ? "draining" : state);

/** @param {Member[]} members */
function drawMembers(members) {
  const lines = members.map((member) => {
    const { id, share, under_replicated, weight, zone = "–", generation, url, peer } = member;
    const started = new Date(generation).toLocaleString("en-GB");
    const cells = [stateOf(member), percent(share), count(under_replicated), String(weight), zone, started, url, peer];
    const heading = make("th", "", id);
    heading.scope = "row";
    const line = make("tr", "", heading, ...cells.map((text) => make("td", "", text)));
    line.dataset.state = stateOf(member);
    tint(line, id);
    return line;
  });
  write(byId("members"), ...lines);
}

/** @type {Record<string, string>} */
const WORDS = { alive: "is up", draining: "is stopping and moves its users", suspect: "cannot be reached by some nodes", down: "is down" };

/** Lists the changes since the last answer. @param {Member[]} members */
function noteChanges(members) {
  const now = new Map(members.map((member) => [member.id, `${member.id} ${WORDS[stateOf(member)]}`]));
  now.set("", underReplicated(members) ? "copies are missing" : "all messages have their copies");
  const changes = [...now].filter(([id, text]) => known.size > 0 && known.get(id) !== text);
  known = now;
  const time = new Date().toLocaleTimeString("en-GB");
  for (const [, text] of changes) byId("events").prepend(make("li", "", make("time", "", time), make("span", "", text)));
  while (byId("events").children.length > EVENTS_MAX) byId("events").lastElementChild.remove();
}

/**
 * @typedef {{
 *   user: string, owner?: string, successors: string[], sessions: { node: string, session: string, since?: number }[],
 *   inbox?: { epoch: string, offset: number, acked: number, waiting: number } | null,
 * }} Found
 */

/** Number of the last request. Answers to older requests are dropped. */
let questions = 0;

/** @param {string} user */
async function lookUp(user) {
  const question = (questions += 1);
  const answer = await ask(`/v1/users/${encodeURIComponent(user)}`).catch(() => undefined);
  const found = await answer?.json().catch(() => undefined);
  if (question !== questions) return;
  const fault = found?.error?.message ?? "The node does not answer.";
  write(byId("user-answer"), answer?.ok && found ? listOf(found) : make("p", "bad", fault));
  setTimeout(() => question === questions && lookUp(user), LOOKUP_MS);
}

/** @param {Found} found */
function listOf({ user, owner, successors, inbox, sessions }) {
  const places = sessions.map(({ node, session, since }) => {
    const when = since ? ` since ${new Date(since).toLocaleString("en-GB")}` : "";
    return `${session} at ${node}${when}`;
  });
  const lines = {
    User: user,
    Owner: owner ?? "nobody",
    Backups: successors.slice(0, 3).join(", ") || "nobody",
    Inbox: inbox ? `at position ${count(inbox.offset)}, epoch ${inbox.epoch}` : "no messages yet",
    Received: inbox ? `up to ${count(inbox.acked)}, ${count(inbox.waiting)} waiting` : "–",
    Sessions: places.join("\n") || "none: offline",
  };
  return make("dl", "", ...Object.entries(lines).flatMap(([name, text]) => [make("dt", "", name), make("dd", "", text)]));
}

/** @param {string} refusal empty if no key was refused */
function wantKey(refusal) {
  byId("key-form").hidden = false;
  write(byId("key-refused"), refusal);
  byId("status").dataset.state = "waiting";
  write(byId("status"), "a key is needed");
  byId("key").focus();
}

byId("key-form").addEventListener("submit", (/** @type {Event} */ event) => {
  event.preventDefault();
  const key = byId("key").value.trim();
  // Headers cannot contain other characters.
  if (!/^[\x21-\x7e]+$/.test(key)) return write(byId("key-refused"), "A key has only visible ASCII characters.");
  sessionStorage.setItem(KEY, key);
  byId("key").value = "";
  byId("key-form").hidden = true;
  void poll();
});
byId("user-form").addEventListener("submit", (/** @type {Event} */ event) => {
  event.preventDefault();
  void lookUp(byId("user").value);
});
void poll();
