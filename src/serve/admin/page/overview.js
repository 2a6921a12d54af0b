// The cluster view: totals, alerts, charts, nodes grouped by zone, and the partition map.

import { collectAlerts, displayState } from "./attention.js";
import { Chart } from "./chart.js";
import { byId, count, make, percent } from "./dom.js";
import { perSecond, sum } from "./stats.js";
import { bytes, compact, duration, nodeName, NONE, panel, rate, table, timestamp, totals, update } from "./widgets.js";

/**
 * @typedef {import("./attention.js").AcceptedLoss} AcceptedLoss
 * @typedef {import("./attention.js").Member} Member
 * @typedef {import("./attention.js").PartitionMap} PartitionMap
 * @typedef {import("./stats.js").Sample} Sample
 * @typedef {import("./stats.js").Stats} Stats
 */

const [BLUE, GREEN, AMBER, RED] = [212, 150, 40, 2];
/** Per-node lines are omitted from the sessions chart in clusters larger than this. */
const NODE_LINES_MAX = 6;
/** @type {Record<string, string>} */
const TONES = { alive: "good", draining: "warning", suspect: "warning", down: "bad", stopped: "soft" };
const DISK_TONES = { ok: "", failed: "bad" };

const charts = {
  sessions: new Chart("Sessions", "connected clients", (it) => (it < 1e5 ? count(it) : compact(it)), 4),
  messages: new Chart("Messages", "per second", rate, 1),
  latency: new Chart("Latency", "send to receipt", duration, 10, 0.1),
  rejections: new Chart("Rejections", "by error code", rate, 1),
  memory: new Chart("Memory", "stored messages, % of budget", (it) => `${Number((100 * it).toFixed(1))}%`, 1),
  conversations: new Chart("Conversations", "in memory, and only in the archive", (it) => (it < 1e5 ? count(it) : compact(it)), 4),
  feed: new Chart("Feed lag", "age of oldest pending event", duration, 1000),
};
byId("charts").append(...Object.values(charts).map(({ element }) => element));

/**
 * Error codes in order of first appearance, which keeps their colors stable.
 * @type {Set<string>}
 */
const seenCodes = new Set();
/**
 * The alerts from the latest refresh, along with the node that served it and the time.
 * @type {{ alerts: import("./stats.js").Alert[], node: string, at: number } | undefined}
 */
let lastRefresh;

/**
 * @param {import("./attention.js").Cluster & PartitionMap} cluster
 * @param {Stats} stats
 */
export function drawOverview(cluster, stats) {
  lastRefresh = { alerts: collectAlerts(cluster, stats), node: cluster.node, at: Date.now() };
  drawTotals(cluster.members, stats);
  drawAlerts(lastRefresh.alerts);
  drawCharts(cluster.members, stats);
  drawNodes(cluster.members, stats);
  drawMap(cluster);
}

/** Adds an alert for the node that serves the dashboard, which cannot report its own failure. */
export function markOverviewStale() {
  if (!lastRefresh) return;
  const { alerts, node, at } = lastRefresh;
  const summary = `No update from ${node} since ${timestamp(at)}`;
  drawAlerts([{ severity: "warning", summary, description: "This page shows the cluster as it was then." }, ...alerts]);
}

/** @param {PartitionMap} map */
function drawMap(map) {
  const { total, unavailable, waiting_for, copying } = map.partitions;
  /**
   * @param {Record<string, number>} counts
   * @param {string} preposition
   */
  const byNode = (counts, preposition) => Object.entries(counts).map(([id, number]) => `${count(number)} ${preposition} ${id}`);
  const waiting = [`${count(unavailable)} of ${count(total)}`, ...byNode(waiting_for, "waiting for")].join(", ");
  /** @type {import("./widgets.js").Column<PartitionMap>[]} */
  const columns = [
    ["Cluster ID", ({ cluster_id }) => cluster_id ?? NONE],
    ["Coordinator", ({ coordinator }) => coordinator ?? NONE],
    ["Voters", ({ voters }) => voters.join(", ") || NONE],
    ["Quorum", ({ quorum }) => make("span", quorum ? "good" : "bad", quorum ? "yes" : "no")],
    ["Absent", ({ absent }) => absent.join(", ") || NONE],
    ["Unavailable partitions", () => make("span", unavailable ? "bad" : "", waiting)],
    ["Replicating", () => byNode(copying, "to").join(", ") || NONE],
  ];
  const twoNodeWarning = map.voters.length === 2 ? " A two-node cluster cannot accept writes while either node is down." : "";
  const panels = [panel("Partition map", `As seen by ${map.node}.${twoNodeWarning}`, table([map], columns))];
  if (map.accepted_losses) panels.push(lossesPanel(map.accepted_losses));
  update(byId("map"), ...panels);
}

/** @param {AcceptedLoss[]} losses */
function lossesPanel(losses) {
  /** @type {import("./widgets.js").Column<AcceptedLoss>[]} */
  const columns = [
    ["Node", (it) => it.node],
    ["Accepted", (it) => timestamp(it.ts)],
    ["Partitions", (it) => count(it.partitions), "number"],
  ];
  const note = "Nodes and data directories that an operator declared lost.";
  return panel("Accepted losses", note, table([...losses].reverse(), columns));
}

/** @param {Member[]} members */
function nodesUp(members) {
  const expected = members.filter((it) => displayState(it) !== "stopped");
  return `${expected.filter(({ state }) => state === "alive").length} of ${expected.length}`;
}

/**
 * @param {Member[]} members
 * @param {Stats} stats
 */
function drawTotals(members, stats) {
  const { latest } = stats;
  const underReplicated = sum(members, (it) => (it.state === "down" ? 0 : it.under_replicated));
  const latency = stats.latency(latest, 0.99);
  const content = totals([
    ["Nodes up", nodesUp(members), members.some((it) => ["down", "suspect"].includes(displayState(it))) ? "bad" : ""],
    ["Sessions", count(sum(latest, (it) => it.sessions))],
    ["Messages in", rate(perSecond(latest, (it) => it.received))],
    ["Messages out", rate(perSecond(latest, (it) => it.delivered))],
    ["p99 latency", latency ? duration(latency) : NONE],
    ["Rejections", rate(perSecond(latest, (it) => sum(Object.values(it.rejections), Number)))],
    ["Stored (replicated)", bytes(sum(latest, (it) => it.stored_bytes))],
    ["Under-replicated", count(underReplicated), underReplicated ? "bad" : ""],
  ]);
  update(byId("totals"), content);
}

/** @param {import("./stats.js").Alert[]} alerts */
function drawAlerts(alerts) {
  const lines = alerts.map(({ name = "", severity, firing = true, summary, description = "" }) => {
    const state = firing ? make("span", `state ${severity}`, severity) : make("span", "state soft", "pending");
    return make("li", "", state, make(firing ? "b" : "span", "", summary), make("span", "soft", description), make("code", "soft", name));
  });
  if (lines.length === 0) lines.push(make("li", "", make("span", "state good", "No alerts. All nodes are responding.")));
  update(byId("attention"), ...lines);
}

/**
 * @param {Member[]} members
 * @param {Stats} stats
 */
function drawCharts(members, stats) {
  const { end } = stats;
  const all = stats.steps();
  /**
   * @param {string} name
   * @param {number | undefined} hue
   * @param {(samples: Sample[]) => number} valueOf
   */
  const line = (name, hue, valueOf, steps = all) => ({ name, hue, values: steps.map((step) => (step.length ? valueOf(step) : NaN)) });

  const sessions = (/** @type {Sample[]} */ step) => sum(step, (it) => it.sessions);
  const shown = members.length > 1 && members.length <= NODE_LINES_MAX ? members : [];
  charts.sessions.draw(end, [line("all", BLUE, sessions), ...shown.map(({ id }) => line(id, undefined, sessions, stats.steps([id])))]);
  charts.messages.draw(end, [
    line("in", BLUE, (step) => perSecond(step, (it) => it.received)),
    line("out", GREEN, (step) => perSecond(step, (it) => it.delivered)),
    line("forwarded", AMBER, (step) => perSecond(step, (it) => it.forwarded)),
  ]);
  charts.latency.draw(end, [
    line("p50", BLUE, (step) => stats.latency(step, 0.5)),
    line("p90", GREEN, (step) => stats.latency(step, 0.9)),
    line("p99", AMBER, (step) => stats.latency(step, 0.99)),
  ]);
  for (const code of all.flat().flatMap((it) => Object.keys(it.rejections))) seenCodes.add(code);
  const rejections = [...seenCodes]
    .map((code, index) => line(code, RED - 83 * index, (step) => perSecond(step, (it) => it.rejections[code] ?? 0)))
    .filter(({ values }) => values.some(Boolean));
  charts.rejections.draw(end, rejections.length ? rejections : [line("all", BLUE, () => 0)]);
  charts.memory.draw(end, [
    line("cluster", BLUE, (step) => sum(step, (it) => it.stored_bytes) / sum(step, (it) => it.limit_bytes)),
    line("fullest node", AMBER, (step) => Math.max(...step.map((it) => it.stored_bytes / it.limit_bytes))),
  ]);
  charts.conversations.draw(end, [
    line("active", BLUE, (step) => sum(step, (it) => it.active_conversations)),
    line("passive", GREEN, (step) => sum(step, (it) => it.passive_conversations)),
  ]);
  charts.feed.draw(end, [
    line("webhook", BLUE, (step) => Math.max(...step.map((it) => it.webhook_lag_ms))),
    line("archive", GREEN, (step) => Math.max(...step.map((it) => it.archive_lag_ms))),
  ]);
}

/**
 * @param {Member[]} members
 * @param {Stats} stats
 */
function drawNodes(members, stats) {
  /** @param {(sample: Sample) => string | undefined} textOf */
  const sampled = (textOf) => (/** @type {Member} */ { id }) => {
    const sample = stats.latestOf(id);
    return sample && textOf(sample);
  };
  /** @type {import("./widgets.js").Column<Member>[]} */
  const columns = [
    ["Node", (it) => nodeName(it.id)],
    ["State", (it) => make("span", TONES[displayState(it)], displayState(it))],
    ["Ring share", (it) => percent(it.share), "number"],
    ["Sessions", sampled((it) => count(it.sessions)), "number"],
    ["In", sampled((it) => rate(perSecond([it], () => it.received))), "number"],
    ["Out", sampled((it) => rate(perSecond([it], () => it.delivered))), "number"],
    ["Stored", sampled((it) => `${bytes(it.stored_bytes)} of ${bytes(it.limit_bytes)}`), "number"],
    // Resident memory and CPU time are only reported on Linux.
    ["RSS", sampled((it) => (it.resident_bytes ? bytes(it.resident_bytes) : NONE)), "number"],
    ["CPU", sampled((it) => (it.resident_bytes ? percent(it.cpu_ms / it.span_ms) : NONE)), "number"],
    ["Under-replicated", (it) => (it.state === "down" ? NONE : count(it.under_replicated)), "number"],
    ["Disk", ({ state, disk }) => (disk && state !== "down" ? make("span", DISK_TONES[disk], disk) : NONE)],
    ["Version", (it) => stats.reports.get(it.id)?.version],
    ["Started", (it) => timestamp(it.generation)],
    ["Address", (it) => it.url],
  ];
  /** @param {Member} member */
  const zoneHeading = ({ zone }) => {
    const peers = members.filter((it) => it.zone === zone);
    if (!zone && peers.length === members.length) return "";
    return `${zone ? `Zone ${zone}` : "No zone"} · ${nodesUp(peers)} up · ${percent(sum(peers, (it) => it.share))} of the ring`;
  };
  const { compare } = new Intl.Collator("en", { numeric: true });
  const sorted = [...members].sort((a, b) => compare(a.zone ?? "", b.zone ?? "") || compare(a.id, b.id));
  update(byId("nodes"), panel("Nodes", "", table(sorted, columns, "None.", zoneHeading)));
}
