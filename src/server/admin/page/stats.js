// Collects the answers of /v1/stats, and adds the samples of the nodes up to figures of the cluster.

/**
 * @typedef {{
 *   at: number, span_ms: number, received: number, delivered: number, forwarded: number, cpu_ms: number,
 *   latency: Record<number, number>, refusals: Record<string, number>, sessions: number, members_alive: number,
 *   stored_bytes: number, limit_bytes: number, resident_bytes: number, webhook_lag_ms: number, archive_lag_ms: number,
 * }} Sample
 * @typedef {{ name?: string, severity: string, firing?: boolean, summary: string, description?: string }} Alert
 * @typedef {{ version: string, latency_bounds: number[], samples: Sample[], alerts: Alert[] }} Report
 */

export const STEP_MS = 5_000;
export const WINDOW_MS = 15 * 60_000;
/** The charts wait this long for the sample of a node that answers. */
export const LATE_MS = 30_000;

export class Stats {
  /** By node, oldest first. Those of a dead node stay, so that the past does not change. @type {Map<string, Sample[]>} */
  #samples = new Map();
  /** The nodes that have answered last time. @type {Map<string, Report>} */
  reports = new Map();
  /** The live nodes that have not. @type {string[]} */
  missing = [];
  now = 0;
  /** The parameter for the next request. */
  since = 0;
  /** The last step that has the samples of all nodes. A later one would show a false drop. */
  end = 0;

  /** @param {{ now: number, nodes: Record<string, Report>, missing: string[] }} answer */
  add({ now, nodes, missing }) {
    const reports = new Map(Object.entries(nodes));
    const lacksPast = this.since > 0 && [...reports.keys()].some((id) => !this.reports.has(id));
    Object.assign(this, { now, reports, missing });
    for (const id of new Set([...this.#samples.keys(), ...reports.keys()])) {
      const added = reports.get(id)?.samples ?? [];
      const kept = this.#samples.get(id)?.filter(({ at }) => at >= now - WINDOW_MS - LATE_MS && at < (added[0]?.at ?? Infinity));
      if (kept?.length || added.length) this.#samples.set(id, [...(kept ?? []), ...added]);
      else this.#samples.delete(id);
    }
    // Each node repeats its last sample. If it sends none, its clock was set back, and all is fetched again.
    const ends = [...reports.values()].map(({ samples }) => samples.at(-1)?.at ?? 0);
    this.since = lacksPast ? 0 : Math.max(0, Math.min(now, ...ends) - 1);
    this.end = Math.min(now - (now % STEP_MS), ...ends.filter((at) => at >= now - LATE_MS));
  }

  /** Returns the last sample of a node that answers. @param {string} id */
  latestOf(id) {
    return this.reports.get(id)?.samples.at(-1);
  }

  get latest() {
    return [...this.reports.keys()].flatMap((id) => this.latestOf(id) ?? []);
  }

  /** Returns the samples at each step of the window. One that spans several steps stands for all of them. */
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
   * Estimates a quantile of the latency as Prometheus does, in milliseconds. Returns NaN without messages.
   * @param {Sample[]} samples @param {number} quantile 0 to 1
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

/** @template T @param {T[]} items @param {(item: T) => number} valueOf */
export const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);

/** @param {Sample[]} samples @param {(sample: Sample) => number} countOf */
export const perSecond = (samples, countOf) => sum(samples, (sample) => (1000 * countOf(sample)) / sample.span_ms);
