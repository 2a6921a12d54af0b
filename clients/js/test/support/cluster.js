// Starts clusters of real `ringpost` processes.

import { spawn } from "node:child_process";
import { createServer } from "node:net";
import { createInterface } from "node:readline";

import { binary } from "./platform.js";
import { START_MS, TIMEOUT_MS, until, within } from "./wait.js";

/** Limits high enough that they never throttle a test. */
const HIGH_LIMITS = [
  ...["--message-rate", "1000000", "--message-burst", "1000000"],
  ...["--max-inbox-messages", "100000", "--overload-delay", "0s"],
];

/**
 * Returns free ports for the peer listeners, which every node must know up front. The ports are
 * below the ephemeral range, so the OS cannot assign them to another process in the meantime.
 */
export async function freePorts(count) {
  const servers = [];
  while (servers.length < count) {
    const server = createServer();
    const isFree = await new Promise((resolve, reject) => {
      server.once("error", (error) => (error.code === "EADDRINUSE" ? resolve(false) : reject(error)));
      server.listen(10_000 + Math.floor(Math.random() * 20_000), "127.0.0.1", () => resolve(true));
    });
    if (isFree) servers.push(server);
  }
  const found = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
  return found;
}

class Node {
  constructor(id, process, exit) {
    this.id = id;
    this.process = process;
    /** Resolves with `{code, signal}` when the process exits. */
    this.exit = exit;
  }

  /** Sends SIGKILL and waits for the process to exit. */
  async kill() {
    this.process.kill("SIGKILL");
    await this.exit;
  }

  /** Sends a request to the admin port and returns the parsed JSON response. */
  async admin(path, options) {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(`http://${this.adminAddress}${path}`, { signal, ...options });
    return response.json();
  }

  async locate(user, token) {
    const url = `${this.url.replace("ws", "http")}/locate?user=${encodeURIComponent(user)}`;
    const headers = token ? { authorization: `Bearer ${token}` } : {};
    const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return (await response.json()).node;
  }
}

export class Cluster {
  nodes = [];
  #seeds;
  #flags;
  #proxies;
  #tokenOf;

  /**
   * Starts `count` nodes and waits for them to form a cluster.
   *
   * If `proxies` are given, clients connect through them. If `tokenOf` is given, the nodes require
   * tokens, and it must return a valid token for a user.
   */
  static async start(count, flags = [], proxies = [], tokenOf = undefined) {
    const cluster = new Cluster();
    cluster.#tokenOf = tokenOf;
    const ports = await freePorts(count);
    cluster.#seeds = ports.map((port) => `127.0.0.1:${port}`);
    cluster.#flags = flags;
    cluster.#proxies = proxies;
    // Wait for every spawn even if one fails. Otherwise `stop` would miss a node that starts later.
    const starting = await Promise.allSettled(cluster.#seeds.map((_, index) => cluster.#spawn(index)));
    try {
      for (const start of starting) if (start.status === "rejected") throw start.reason;
      await cluster.settled();
    } catch (error) {
      await cluster.stop();
      throw error;
    }
    return cluster;
  }

  /** Starts an additional node without waiting for the others to discover it. */
  async join() {
    const [port] = await freePorts(1);
    this.#seeds.push(`127.0.0.1:${port}`);
    await this.#spawn(this.nodes.length);
  }

  async #spawn(index) {
    const id = `n${index + 1}`;
    const flags = ["--id", id, "--seeds", this.#seeds.join(","), ...(this.#tokenOf ? [] : ["--insecure-users"])];
    flags.push("--admin-listen", "127.0.0.1:0", "--peer-listen", this.#seeds[index]);
    const proxy = this.#proxies[index];
    if (proxy) [proxy.target] = await freePorts(1);
    flags.push("--listen", `127.0.0.1:${proxy?.target ?? 0}`, ...(proxy ? ["--advertise-url", proxy.url] : []));
    if (!this.#flags.some((flag) => flag.startsWith("--data-dir"))) flags.push("--data-dir=none");
    if (!this.#flags.some((flag) => flag.startsWith("--message-rate"))) flags.push(...HIGH_LIMITS);
    const child = spawn(binary, ["serve", ...flags, ...this.#flags], { stdio: ["ignore", "pipe", "pipe"] });
    let log = "";
    child.stderr.on("data", (data) => (log = (log + data).slice(-4000)));
    const exit = new Promise((resolve) => child.on("exit", (code, signal) => resolve({ code, signal })));
    const node = new Node(id, child, exit);
    this.nodes.push(node);
    const line = new Promise((resolve, reject) => {
      createInterface({ input: child.stdout }).once("line", resolve);
      exit.then(({ code }) => reject(new Error(`${id} exited with ${code}: ${log}`)));
    });
    const ready = JSON.parse(await within(`${id} is ready`, line, START_MS));
    node.url = ready.url;
    node.adminAddress = ready.admin;
  }

  /** Waits until all running nodes agree on the membership and nothing is under-replicated. */
  async settled() {
    const { running } = this;
    await until("all nodes agree", async () => {
      const views = await Promise.all(running.map((node) => node.admin("/v1/cluster").catch(() => undefined)));
      return views.every((view) => {
        const members = view?.members.filter(({ state }) => state === "alive") ?? [];
        const isReplicated = members.every(({ under_replicated }) => under_replicated === 0);
        return members.length === running.length && view.digest === views[0].digest && isReplicated;
      });
    }, START_MS);
  }

  /** Returns a user ID that starts with `prefix` and is owned by `node`. */
  async userOf(node, prefix) {
    for (let number = 0; number < 10_000; number += 1) {
      const user = `${prefix}-${number}`;
      if ((await node.locate(user, this.#tokenOf?.(user))) === node.id) return user;
    }
    throw new Error(`found no user owned by ${node.id}`);
  }

  node(id) {
    return this.nodes.find((node) => node.id === id);
  }

  /** The nodes that have not exited. */
  get running() {
    return this.nodes.filter(({ process }) => process.exitCode === null && process.signalCode === null);
  }

  async stop() {
    for (const { process } of this.nodes) process.kill("SIGKILL");
    await Promise.all(this.nodes.map(({ exit }) => exit));
  }
}
