// Runs instances of an app as commands of `ringpost proxy`, and moves keys between them.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { get } from "node:http";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { pipeline } from "node:stream";

import { chromium } from "playwright-core";

import { freePorts } from "../../../clients/js/test/support/cluster.js";
import * as platform from "../../../clients/js/test/support/platform.js";
import { START_MS, TIMEOUT_MS, until, within } from "../../../clients/js/test/support/wait.js";

export { freePorts, platform, START_MS, until };
export const ROOT = join(import.meta.dirname, "..");
export const PYTHON = process.env.RINGPOST_PYTHON ?? "python3";
export const TOMCAT = ["embed-core", "embed-websocket", "annotations-api"].map(
  (name) => `/usr/share/java/tomcat10-${name}.jar`,
);

/** Reads a file, given its path from the repository's root. */
export const read = (path) => readFileSync(join(ROOT, "../..", path), "utf8");

const succeeds = (program, ...args) => spawnSync(program, args).status === 0;

export function withoutJava() {
  const found = TOMCAT.every(existsSync) && succeeds("javac", "-version");
  return platform.skip(!found && "install a JDK, libtomcat10-java and libtomcat10-embed-java");
}

export function withoutCurl() {
  return platform.skip(!succeeds("curl", "--version") && "install curl");
}

export function withoutPython(module) {
  const found = succeeds(PYTHON, "-c", `import ${module}`);
  return platform.skip(!found && `no Python with ${module}: set RINGPOST_PYTHON`);
}

/** Returns a directory that is deleted after the test, with a copy of `source` if that is given. */
export function scratch(t, source) {
  const directory = mkdtempSync(join(tmpdir(), "ringpost-proxy-"));
  t.after(() => rmSync(directory, { recursive: true, force: true, maxRetries: 5 }));
  if (source) cpSync(join(ROOT, source), directory, { recursive: true });
  return directory;
}

/** Starts a process. After the test, kills it, and shows its output if the test failed. */
export function start(t, [program, ...args], { cwd = ROOT, env } = {}) {
  const child = spawn(program, args, { cwd, env: { ...process.env, ...env } });
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (output += text));
  const exit = once(child, "exit");
  const stop = (signal) => (child.kill(signal), within(`${program} exits`, exit));
  t.after(async () => {
    // Two signals make ringpost kill its app before it exits. Equal ones could merge into one.
    for (const signal of ["SIGCONT", "SIGTERM", "SIGINT"]) child.kill(signal);
    await within(`${program} exits`, exit, 5000).catch(() => stop("SIGKILL"));
    if (t.passed === false && output) t.diagnostic(`${program} ${args.join(" ")}\n${output.slice(-3000)}`);
  });
  return { stop, signal: (name) => child.kill(name) };
}

/** Returns a function that opens a URL in Chromium, with cookies and connections of its own. */
export async function browser(t) {
  const chromiumSandbox = process.getuid?.() !== 0;
  const running = await chromium.launch({ executablePath: platform.chromium, chromiumSandbox });
  t.after(() => running.close());
  return async (url) => {
    const page = await running.newPage();
    page.setDefaultTimeout(TIMEOUT_MS);
    await page.goto(url);
    return page;
  };
}

/** Returns the status of a WebSocket handshake. Unlike a real client, it leaves `path` as it is. */
export function handshake(port, path, extraHeaders) {
  const headers = {
    Connection: "Upgrade",
    Upgrade: "websocket",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
    ...extraHeaders,
  };
  const status = new Promise((resolve, reject) => {
    const finish = (response) => (resolve(response.statusCode), response.socket.destroy());
    get({ host: "127.0.0.1", port, path, headers, agent: false }, finish)
      .on("upgrade", finish)
      .on("error", reject);
  });
  return within(`${path} gets a response`, status);
}

/** Waits until the nodes with these admin ports are healthy, and exactly each other's ring. */
export function agreement(adminPorts) {
  const agrees = async (port) => {
    const ask = (path) => fetch(`http://127.0.0.1:${port}${path}`);
    const { members } = await (await ask("/v1/cluster")).json();
    // While no app is healthy, all nodes are in the ring.
    const inRing = members.filter((member) => member.in_ring && member.app === "passing");
    return inRing.length === adminPorts.length && (await ask("/readyz")).ok;
  };
  const allAgree = async () => (await Promise.all(adminPorts.map(agrees))).every(Boolean);
  return until("the nodes agree on the ring", () => allAgree().catch(() => false), START_MS);
}

/** Returns the ID of the node that serves `key`, according to the node with this admin port. */
async function locate(adminPort, key) {
  const url = `http://127.0.0.1:${adminPort}/locate?user=${encodeURIComponent(key)}`;
  return (await (await fetch(url)).json()).node;
}

/** Returns a name that starts with `prefix`, and that node `id` owns. */
export function keyOf(adminPort, id, prefix) {
  let number = 0;
  const isOwned = async (key) => (await locate(adminPort, key)) === id && key;
  return until(`${id} owns a key`, () => isOwned(prefix + number++));
}

/** Nodes named n1, n2 and so on, which run their apps, behind a round-robin TCP load balancer. */
export class Cluster {
  /** The load balancer's HOST:PORT. */
  address;
  /** The running nodes, each with an `id`, a client `port` and an `admin` port. */
  nodes = [];
  #t;
  #app;
  #started = 0;

  /**
   * `app` has the value of `--key`, a `command`, and optionally more `flags`, its `cwd` and `env`,
   * and its exit `status` after SIGTERM, if that is not 0.
   */
  static async start(t, app, size = 3) {
    const cluster = new Cluster();
    cluster.#t = t;
    cluster.#app = app;
    await cluster.#balance();
    await cluster.add(size);
    return cluster;
  }

  async #balance() {
    let turn = 0;
    const balancer = createServer({ noDelay: true }, (client) => {
      const { port } = this.nodes[turn++ % this.nodes.length];
      pipeline(client, connect({ host: "127.0.0.1", port, noDelay: true }), client, () => {});
    });
    await once(balancer.listen(0, "127.0.0.1"), "listening");
    this.#t.after(() => balancer.close());
    this.address = `127.0.0.1:${balancer.address().port}`;
  }

  /** Starts more nodes, waits until they are in the ring, and returns them. */
  async add(count) {
    const ports = await freePorts(3 * count);
    const { key, flags = [], command, cwd, env } = this.#app;
    const local = (port) => `127.0.0.1:${port}`;
    const added = Array.from({ length: count }, () => {
      const [port, peer, admin] = ports.splice(0, 3);
      return { id: `n${++this.#started}`, port, peer, admin };
    });
    const nodes = [...this.nodes, ...added];
    for (const node of added) {
      const settings = Object.entries({
        id: node.id,
        key,
        seeds: nodes.map(({ peer }) => local(peer)),
        listen: local(node.port),
        "peer-listen": local(node.peer),
        "admin-listen": local(node.admin),
      }).map(([name, value]) => `--${name}=${value}`);
      const line = [resolve(platform.binary), "proxy", ...settings, ...flags, "--", ...command];
      node.process = start(this.#t, line, { cwd, env });
    }
    await agreement(nodes.map((node) => node.admin));
    this.nodes = nodes;
    return added;
  }

  /** Signals a node, and waits until the others have dropped it. */
  async stop(node, signal = "SIGTERM") {
    this.nodes = this.nodes.filter((other) => other !== node);
    const [code] = await node.process.stop(signal);
    if (signal === "SIGTERM") assert.equal(code, this.#app.status ?? 0, `${node.id}'s exit status`);
    await agreement(this.nodes.map(({ admin }) => admin));
  }

  /** Waits until all nodes route `key` to one running node other than `former`, and returns it. */
  holderOf(key, former) {
    return until(`the nodes agree on where ${key} is`, async () => {
      const ids = await Promise.all(this.nodes.map((node) => locate(node.admin, key)));
      return this.nodes.find((node) => node !== former && ids.every((id) => id === node.id));
    });
  }

  /**
   * Given `{ ID: PREFIX }`, returns for each entry a key that the node will own once n4 has joined.
   * The ring depends only on the IDs, so a throwaway cluster can tell.
   */
  static async findKeys(t, prefixesById) {
    const script = "http.createServer((_, out) => out.end()).listen(process.env.PORT, '127.0.0.1')";
    const app = { key: "path:1", command: [process.execPath, "-e", script] };
    const { nodes } = await Cluster.start(t, app, 4);
    const find = ([id, prefix]) => keyOf(nodes[0].admin, id, prefix);
    const keys = await Promise.all(Object.entries(prefixesById).map(find));
    await Promise.all(nodes.map((node) => node.process.stop("SIGTERM")));
    return keys;
  }

  /**
   * Adds n4, which must own `key`, then stops the key's holder with SIGTERM, and kills the next.
   * Each change moves the key, but the first does so only if the app has a `--rebalance` flag.
   * Before the first change and after each, calls `check` with a unique label, and with whether the
   * key is on a new instance.
   */
  async changeThreeTimes(key, check) {
    const changes = {
      "a node joined": () => this.add(1),
      "the holder stopped": (holder) => this.stop(holder),
      "the holder crashed": (holder) => this.stop(holder, "SIGKILL"),
    };
    const rebalances = this.#app.flags?.some((flag) => flag.startsWith("--rebalance"));
    await check("at the start", true);
    for (const [label, change] of Object.entries(changes)) {
      const holder = await this.holderOf(key);
      const startedAt = performance.now();
      await change(holder);
      const stays = !rebalances && this.nodes.includes(holder);
      const next = await this.holderOf(key, stays ? undefined : holder);
      if (stays) assert.equal(next.id, holder.id, `${key} stays after ${label}`);
      await check(`after ${label}`, !stays);
      const seconds = ((performance.now() - startedAt) / 1000).toFixed(1);
      this.#t.diagnostic(`${label}: ${holder.id} to ${next.id}, checked after ${seconds} s`);
    }
  }
}
