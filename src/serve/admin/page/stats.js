// Accumulates `/v1/stats` responses and aggregates the per-node samples into cluster-wide values.
//
// Nodes report one sample per *step* of `STEP_MS`.

/**
 * @typedef {{
 *   at: number, span_ms: number, received: number, delivered: number, forwarded: number,
 *   cpu_ms: number, latency: Record<number, number>, rejections: Record<string, number>,
 *   sessions: number, members_alive: number, stored_bytes: number, limit_bytes: number,
 *   resident_bytes: number, webhook_lag_ms: number, archive_lag_ms: number,
 *   active_conversations: number, passive_conversations: number,
 * }} Sample
 * @typedef {{
 *   name?: string, severity: string, firing?: boolean, summary: string, description?: string,
 * }} Alert
 * @typedef {{
 *   version: string, latency_bounds: number[], samples: Sample[], alerts: Alert[],
 * }} Report
 */

export const STEP_MS = 5_000;
export const WINDOW_MS = 15 * 60_000;
/** How long the charts wait for a late sample from a responsive node. */
export const LATE_MS = 30_000;

export class Stats {
  /**
   * Samples by node ID, oldest first. A dead node's samples are retained so that the charted
   * history does not change.
   * @type {Map<string, Sample[]>}
   */
  #samples = new Map();
  /**
   * The reports in the latest response, by node ID.
   * @type {Map<string, Report>}
   */
  reports = new Map();
  /**
   * Live nodes that did not respond to the latest request.
   * @type {string[]}
   */
  missing = [];
  now = 0;
  /** The `since` query parameter for the next request. */
  since = 0;
  /** The latest step that all nodes have reported. Charting beyond it would show a false drop. */
  end = 0;

  /** @param {{ now: number, nodes: Record<string, Report>, missing: string[] }} response */
  add({ now, nodes, missing }) {
    const reports = new Map(Object.entries(nodes));
    const needsBackfill = this.since > 0 && [...reports.keys()].some((id) => !this.reports.has(id));
    Object.assign(this, { now, reports, missing });
    for (const id of new Set([...this.#samples.keys(), ...reports.keys()])) {
      const added = reports.get(id)?.samples ?? [];
      const kept = this.#samples.get(id)?.filter(({ at }) => at >= now - WINDOW_MS - LATE_MS && at < (added[0]?.at ?? Infinity));
      if (kept?.length || added.length) this.#samples.set(id, [...(kept ?? []), ...added]);
      else this.#samples.delete(id);
    }
    // `since` is chosen so that every node resends its last sample. If a node sends none, its clock
    // has moved backward, and the whole window is fetched again.
    const ends = [...reports.values()].map(({ samples }) => samples.at(-1)?.at ?? 0);
    this.since = needsBackfill ? 0 : Math.max(0, Math.min(now, ...ends) - 1);
    this.end = Math.min(now - (now % STEP_MS), ...ends.filter((at) => at >= now - LATE_MS));
  }

  /**
   * Returns a node's latest sample, unless the node did not respond.
   * @param {string} id
   */
  latestOf(id) {
    return this.reports.get(id)?.samples.at(-1);
  }

  get latest() {
    return [...this.reports.keys()].flatMap((id) => this.latestOf(id) ?? []);
  }

  /** Groups the samples by step. A sample that spans several steps appears in each of them. */
  steps(ids = [...this.#samples.keys()]) {
    /** @type {Sample[][]} */
    const steps = Array.from({ length: WINDOW_MS / STEP_MS + 1 }, () => []);
    const start = this.end - WINDOW_MS;
    for (const sample of ids.flatMap((id) => this.#samples.get(id) ?? [])) {
      const first = Math.max(start, sample.at - sample.span_ms + STEP_MS);
      for (let at = first; at <= Math.min(sample.at, this.end); at += STEP_MS) steps[(at - start) / STEP_MS].push(sample);
    }
    return steps;
  }

  /**
   * Estimates a latency quantile in milliseconds, interpolating within histogram buckets as
   * Prometheus does. Returns NaN if there were no messages.
   * @param {Sample[]} samples
   * @param {number} quantile 0 to 1
   */
  latency(samples, quantile) {
    const bounds = [0, ...(this.reports.values().next().value?.latency_bounds ?? [])];
    const counts = bounds.map((_, index) => sum(samples, ({ latency }) => latency[index] ?? 0));
    let rank = quantile * sum(counts, (count) => count);
    for (const [index, count] of counts.entries()) {
      const [lower, upper = lower] = bounds.slice(index);
      if (count > 0 && rank <= count) return 1000 * (lower + ((upper - lower) * rank) / count);
      rank -= count;
    }
    return NaN;
  }
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number} valueOf
 */
export const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);

/**
 * @param {Sample[]} samples
 * @param {(sample: Sample) => number} countOf
 */
export const perSecond = (samples, countOf) => sum(samples, (sample) => (1000 * countOf(sample)) / sample.span_ms);
