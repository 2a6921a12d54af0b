// Builds the "Needs attention" list from the alerts that nodes report and from the rules that can
// only be evaluated across the whole cluster.

import { LATE_MS, STEP_MS } from "./stats.js";

/**
 * @typedef {import("./stats.js").Alert} Alert
 * @typedef {import("./stats.js").Stats} Stats
 * @typedef {{
 *   id: string, generation: number, state: string, draining: boolean, url: string, peer: string,
 *   weight: number, share: number, zone?: string, under_replicated: number, disk?: "ok" | "failed",
 * }} Member
 * @typedef {{
 *   total: number, unavailable: number, waiting_for: Record<string, number>,
 *   copying: Record<string, number>,
 * }} Partitions
 * @typedef {{ node: string, address: string, cluster_id: string, reason: string }} Conflict
 * @typedef {{
 *   node: string, members: Member[], warnings?: string[],
 *   failed_seeds?: { seed: string, reason: string }[],
 *   bootstrap?: { missing_seeds: string[], missing_members: number }, conflicts?: Conflict[],
 *   forced_out?: boolean, missing_directories?: string[],
 * }} Cluster
 * @typedef {{ node: string, ts: number, partitions: number }} AcceptedLoss
 * @typedef {{
 *   node: string, cluster_id?: string, coordinator?: string, voters: string[], quorum: boolean,
 *   absent: string[], partitions: Partitions, accepted_losses?: AcceptedLoss[],
 * }} PartitionMap
 */

// Generated from src/serve/common/metrics/alerts/rules.rs by `just generate`.
const RULES = {
  RingpostNodeDown: {
    name: "RingpostNodeDown",
    severity: "critical",
    summary: "A node cannot be scraped",
    description: "The node is down, its admin port is unreachable, or Prometheus lacks a valid API key.",
    minutes: 1,
  },
  RingpostViewsDiffer: {
    name: "RingpostViewsDiffer",
    severity: "critical",
    summary: "Nodes in the cluster disagree about which nodes are alive",
    description: "The network is partitioned, or some links work in only one direction.",
    minutes: 2,
  },
  RingpostVersionsDiffer: {
    name: "RingpostVersionsDiffer",
    severity: "info",
    summary: "Nodes in the cluster are running different versions",
    description: "An upgrade has not been completed.",
    minutes: 60,
  },
};
// End of the generated part.

const SEVERITIES = ["critical", "warning", "info"];
/** The alerts that a node causes on the other nodes by failing. */
const SYMPTOMS = [
  "MembersSuspect", "ViewsDiffer", "LinkDown", "UnderReplicated", "PartitionsUnavailable", "NoQuorum", "MessagesFail",
  "DeliverySlow",
].map((name) => `Ringpost${name}`);
const VIEWS_DIFFER_STEPS = (RULES.RingpostViewsDiffer.minutes * 60_000) / STEP_MS;

/** @param {Member} member */
export function displayState({ state, draining }) {
  if (!draining || state === "suspect") return state;
  return state === "down" ? "stopped" : "draining";
}

/**
 * Returns all alerts, firing before pending and then by severity.
 * @param {Cluster} cluster
 * @param {Stats} stats
 */
export function collectAlerts(cluster, stats) {
  const rank = (/** @type {Alert} */ it) => SEVERITIES.indexOf(it.severity) + (it.firing === false ? SEVERITIES.length : 0);
  const alerts = [...incidents(cluster), ...clusterAlerts(cluster, stats), ...nodeAlerts(stats)];
  return withoutSymptoms(alerts.sort((a, b) => rank(a) - rank(b)));
}

/**
 * If a node is down, folds the alerts that this causes into its own. The critical ones remain
 * visible in its description.
 *
 * Otherwise, omits those alerts while they are pending, because an ordinary restart causes them
 * too: a node first evaluates its rules before it has joined, and some rules look back for minutes.
 * @param {Alert[]} alerts
 */
function withoutSymptoms(alerts) {
  const cause = alerts.find(({ name }) => name === RULES.RingpostNodeDown.name);
  if (!cause) return alerts.filter(({ name = "", firing }) => firing !== false || !SYMPTOMS.includes(name));
  const hasNoQuorum = alerts.some(({ name }) => name === "RingpostNoQuorum");
  const symptoms = alerts.filter(({ name = "" }) => SYMPTOMS.includes(name) || (hasNoQuorum && name === "RingpostNotReady"));
  const effects = symptoms.filter(({ severity }) => severity === "critical").map(({ summary }) => `${summary}.`);
  const folded = {
    ...cause,
    firing: cause.firing !== false || symptoms.some(({ firing }) => firing !== false),
    description: [cause.description, ...effects].join(" "),
  };
  return alerts.filter((alert) => !symptoms.includes(alert)).map((alert) => (alert === cause ? folded : alert));
}

/**
 * Reports conditions that require operator action, identifying the nodes involved. Alert rules
 * cannot do this, because metrics have no peer labels.
 * @param {Cluster} cluster
 * @returns {Generator<Alert>}
 */
function* incidents({ node, bootstrap, forced_out, conflicts = [], missing_directories = [] }) {
  /**
   * @param {string} summary
   * @param {string} description
   * @returns {Alert}
   */
  const critical = (summary, description) => ({ severity: "critical", summary, description });
  const rejoin = "Back up its data, then empty its data directory to let it rejoin.";
  if (forced_out) yield critical(`${node} was forced out`, rejoin);
  for (const conflict of conflicts) {
    const peer = `${conflict.node} at ${conflict.address}`;
    if (conflict.reason === "other_cluster") {
      const advice = "Check the seeds and data directories on both sides.";
      yield critical(`${peer} belongs to cluster ${conflict.cluster_id}`, advice);
    } else if (conflict.reason === "diverged") {
      const advice = "Back up both sides, then choose the one to keep.";
      yield critical(`${peer} has continued this cluster separately`, advice);
    } else if (!forced_out) {
      yield critical(`${peer} was forced out`, rejoin);
    }
  }
  for (const id of missing_directories) {
    const advice = "Stop the node, mount that directory, and start the node again.";
    yield critical(`${id} is running without its previous data directory`, advice);
  }
  if (bootstrap) {
    const { missing_seeds, missing_members } = bootstrap;
    const more = missing_members > 0 ? [`${missing_members} more for --min-members`] : [];
    const summary = `The first bootstrap is waiting for ${[...missing_seeds, ...more].join(", ")}`;
    yield { severity: "warning", summary, description: "Start the missing nodes." };
  }
}

/**
 * Merges the alerts reported by the nodes into one entry per alert name.
 * @param {Stats} stats
 * @returns {Alert[]}
 */
function nodeAlerts({ reports }) {
  const all = [...reports].flatMap(([id, { alerts }]) => alerts.map((alert) => ({ ...alert, id })));
  all.sort((a, b) => Number(b.firing) - Number(a.firing));
  return [...new Set(all.map(({ name }) => name))].map((name) => {
    const [first, ...others] = all.filter((alert) => alert.name === name);
    const summary = first.summary.replace("this node", () => first.id);
    const also = others.length > 0 && summary !== first.summary ? ` (also ${others.map(({ id }) => id).join(", ")})` : "";
    return { ...first, summary: summary + also };
  });
}

/**
 * @param {Cluster} cluster
 * @param {Stats} stats
 * @returns {Generator<Alert>}
 */
function* clusterAlerts({ node, members, warnings = [], failed_seeds = [] }, stats) {
  const down = RULES.RingpostNodeDown;
  for (const member of members) {
    const { id } = member;
    if (displayState(member) === "down") {
      yield { ...down, summary: `${id} is down`, description: "It has exited, or the other nodes cannot reach it." };
    } else if (stats.missing.includes(id)) {
      yield { ...down, firing: false, summary: `${id} is not responding to ${node}`, description: "Its metrics are missing from the totals and charts." };
    } else if (Math.abs((stats.latestOf(id)?.at ?? stats.now) - stats.now) > LATE_MS) {
      yield { severity: "warning", summary: `Clock skew between ${id} and ${node}`, description: "The charts combine samples taken at different times." };
    }
  }
  const differ = stats.steps().slice(-VIEWS_DIFFER_STEPS).map((samples) => new Set(samples.map((it) => it.members_alive)).size > 1);
  // Views briefly disagree on every membership change, so require two consecutive samples.
  if (differ.slice(-2).every(Boolean)) {
    yield { ...RULES.RingpostViewsDiffer, firing: differ.every(Boolean) };
  }
  if (new Set([...stats.reports.values()].map(({ version }) => version)).size > 1) {
    yield RULES.RingpostVersionsDiffer;
  }
  for (const summary of warnings) yield { severity: "warning", summary };
  for (const { seed, reason } of failed_seeds.filter(({ seed }) => !members.some(({ peer }) => peer === seed))) {
    yield { severity: "info", summary: `Seed ${seed} is not responding to ${node}`, description: reason };
  }
}
