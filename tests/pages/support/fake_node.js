// Serves the dashboard's files along with admin API responses for a fake cluster of any size.

import { readFile } from "node:fs/promises";
import { createServer } from "node:http";

const PAGE = new URL("../../../src/serve/admin/page/", import.meta.url);
const POLICY = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'";
const CONTENT_TYPES = { html: "text/html", css: "text/css", js: "text/javascript", svg: "image/svg+xml" };

/**
 * Returns a node's share of the ring. Shares increase with the index and sum to 1.
 * @param {number} index
 * @param {number} count
 */
const shareOf = (index, count) => (2 * (index + 1)) / (count * (count + 1));

/** @param {number} count */
function cluster(count) {
  const members = Array.from({ length: count }, (_, index) => {
    const id = `node-${index + 1}`;
    const state = index === 7 ? "suspect" : index === 9 ? "down" : "alive";
    const rest = { url: `ws://${id}:7001`, peer: `${id}:7101`, zone: "ab"[index % 2], weight: 1, share: shareOf(index, count) };
    return { id, generation: 1_732_350_000_000 + index, state, draining: index === 11, under_replicated: index % 2, ...rest };
  });
  const partitions = { total: 4096, unavailable: 7, waiting_for: { "node-10": 7 }, copying: { "node-2": 30 } };
  const map = { coordinator: "node-2", voters: ["node-1", "node-2", "node-3"], quorum: true, absent: ["node-10"], partitions };
  return { node: "node-1", cluster_id: "00000000000000c1", digest: "00112233aabbccdd", sessions: 1002, guests: 2, ...map, members };
}

/** The fake cluster's clock is frozen at this time. */
export const NOW = 1_732_351_000_000;

/**
 * Returns one node's report in `/v1/stats`. Its session count grows by one per step and reaches 200
 * at `NOW`.
 * @param {number} since
 */
export function report(since, end = NOW) {
  const samples = Array.from({ length: 181 }, (_, step) => end - 5_000 * (180 - step)).map((at) => ({
    ...{ at, span_ms: 5_000, sessions: 200 + (at - NOW) / 5_000, members_alive: 10, cpu_ms: 100 },
    ...{ received: 50, delivered: 100, forwarded: 20, latency: { 0: 25, 1: 25 }, rejections: { offline: 5, too_large: 1 } },
    ...{ stored_bytes: 2 ** 28, limit_bytes: 2 ** 30, resident_bytes: 2 ** 29, webhook_lag_ms: 1_500, archive_lag_ms: 0 },
    ...{ active_conversations: 3, passive_conversations: 40 },
  }));
  return { version: "1.0.0", latency_bounds: [0.001, 0.011], samples: samples.filter(({ at }) => at > since), alerts: [] };
}

export class FakeNode {
  #server;
  #port = 0;
  /**
   * The `/v1/cluster` response.
   * @type {ReturnType<typeof cluster>}
   */
  cluster;
  /**
   * Alerts by node ID.
   * @type {Record<string, object[]>}
   */
  alerts = {};
  /**
   * The open `/v1/tail` streams.
   * @type {Set<import("node:http").ServerResponse>}
   */
  tails = new Set();
  /**
   * Produces the `/v1/users/{user}` response.
   * @type {(user: string) => object | Promise<object>}
   */
  onUser = () => ({});

  /** @param {number} count number of nodes */
  static async start(count) {
    const node = new FakeNode();
    node.cluster = cluster(count);
    await node.resume();
    return node;
  }

  get url() {
    return `http://127.0.0.1:${this.#port}/`;
  }

  /** Starts the server, reusing the previous port after a `stop`. */
  async resume() {
    this.#server = createServer((request, response) => this.#handle(request, response));
    await new Promise((resolve) => this.#server.listen(this.#port, "127.0.0.1", resolve));
    this.#port = this.#server.address().port;
  }

  /** @param {number} since */
  #stats(since) {
    const ids = (state) => this.cluster.members.filter((it) => it.state === state).map(({ id }) => id);
    const nodes = ids("alive").map((id) => [id, { ...report(since), alerts: this.alerts[id] ?? [] }]);
    return { now: NOW, nodes: Object.fromEntries(nodes), missing: ids("suspect") };
  }

  async #handle(request, response) {
    response.setHeader("Content-Security-Policy", POLICY);
    const name = request.url === "/" ? "index.html" : /^\/dashboard\/([a-z]+\.[a-z]+)$/.exec(request.url)?.[1];
    if (name) {
      response.setHeader("Content-Type", CONTENT_TYPES[name.split(".")[1]]);
      return response.end(await readFile(new URL(name, PAGE)));
    }
    const { pathname, searchParams } = new URL(request.url, this.url);
    if (pathname === "/v1/stats") return response.end(JSON.stringify(this.#stats(Number(searchParams.get("since")))));
    if (pathname === "/v1/tail") {
      this.tails.add(response.on("close", () => this.tails.delete(response)));
      return response.writeHead(200, { "Content-Type": "text/event-stream" }).flushHeaders();
    }
    const user = /^\/v1\/users\/(.*)$/.exec(request.url)?.[1];
    response.end(JSON.stringify(user ? await this.onUser(decodeURIComponent(user)) : this.cluster));
  }

  async stop() {
    const closed = new Promise((resolve) => this.#server.close(resolve));
    this.#server.closeAllConnections();
    await closed;
  }
}
