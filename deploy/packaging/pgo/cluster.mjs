// Runs a three-node cluster for the training workload, and acts as its load balancer.

import { execFileSync, spawn } from "node:child_process";
import { generateKeyPairSync, randomBytes, sign } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { createBackend } from "../../../clients/js/src/backend/index.js";

const IDS = ["n1", "n2", "n3"];
/** Nodes bind new ports when they restart, so clients use this name to reach any ready node. */
const BALANCER = "balancer.invalid";
/** Generous, because an instrumented binary is slow and a build machine may be busy. */
const TIMEOUT_MS = 90_000;
/** Keeps slow nodes from shedding load or declaring each other down. Other limits are defaults. */
const SLOW_MACHINE = ["--overload-delay=10s", "--suspicion-timeout=10s"];

const scratch = mkdtempSync(join(tmpdir(), "ringpost-train-"));
const children = new Set();
process.on("exit", (code) => {
  for (const child of children) {
    child.kill("SIGKILL");
    if (code !== 0) console.error(`-- log of ${child.spawnargs[2]}\n${child.log}`);
  }
  rmSync(scratch, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

// The certificate is self-signed, and all connections are to loopback.
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";

export const pick = (items) => items[Math.floor(Math.random() * items.length)];

export async function until(what, condition) {
  const deadline = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out waiting until ${what}`);
    await sleep(20);
  }
}

export class Cluster {
  #options;
  #adminHeaders;
  #directory = mkdtempSync(join(scratch, "cluster-"));
  #flags = [...SLOW_MACHINE];
  #jwtKeys = generateKeyPairSync("ec", { namedCurve: "P-256" });
  /** Running nodes by ID. */
  #nodes = new Map();

  /**
   * A durable cluster has data directories and terminates TLS itself. Otherwise it runs in memory,
   * and serves plaintext as if behind a proxy. If `profiles` is set, every node must write a
   * profile to that directory.
   * @param {{binary: string, isDurable: boolean, profiles?: string}} options
   */
  constructor(options) {
    this.#options = options;
    const apiKey = randomBytes(32).toString("hex");
    const files = {
      "api-keys-file": apiKey,
      "cluster-secret-file": randomBytes(32).toString("hex"),
      "jwt-keys": this.#jwtKeys.publicKey.export({ type: "spki", format: "pem" }),
    };
    for (const [name, content] of Object.entries(files)) {
      writeFileSync(join(this.#directory, name), content, { mode: 0o600 });
      this.#flags.push(`--${name}=${name}`);
    }
    if (options.isDurable) {
      // Without an extension, LibreSSL creates a version 1 certificate, which rustls rejects.
      const request = `req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key.pem
        -out cert.pem -addext subjectAltName=IP:127.0.0.1`;
      execFileSync("openssl", request.split(/\s+/), { cwd: this.#directory, stdio: "pipe" });
      this.#flags.push("--tls-cert=cert.pem", "--tls-key=key.pem");
    } else {
      this.#flags.push("--trusted-proxies=127.0.0.1");
    }
    this.backend = createBackend({
      nodes: `http://${BALANCER}`,
      apiKey,
      timeoutMs: TIMEOUT_MS,
      fetch: (url, init) => fetch(url.replace(BALANCER, this.#anyNode().admin), init),
    });
    this.#adminHeaders = { authorization: `Bearer ${apiKey}` };
  }

  async start() {
    for (const id of IDS) await this.#startNode(id);
    await this.#settle();
  }

  async rollingRestart() {
    for (const id of IDS) {
      await this.#stopNode(id);
      await this.#startNode(id);
      await this.#settle();
    }
  }

  async stop() {
    await Promise.all(IDS.map((id) => this.#stopNode(id)));
  }

  /** Returns the options for `connect`. `onSocket` receives each WebSocket that it opens. */
  clientOptions(user, onSocket) {
    const address = `198.51.100.${1 + Math.floor(Math.random() * 254)}`;
    const headers = this.#options.isDurable ? {} : { "x-forwarded-for": address };
    const route = (url) => url.replace(BALANCER, () => new URL(this.#anyNode().url).host);
    return {
      url: `${this.#options.isDurable ? "wss" : "ws"}://${BALANCER}`,
      token: () => this.#token(user),
      fetch: (url, init) =>
        fetch(route(url), { ...init, headers: { ...init.headers, ...headers } }),
      WebSocket: class extends WebSocket {
        constructor(url, protocols) {
          super(route(url), { protocols, headers });
          onSocket(this);
        }
      },
    };
  }

  #token(sub) {
    const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
    const exp = Math.floor(Date.now() / 1000) + 3600;
    const claims = { sub, exp, users: { "*": "rw" }, rooms: { "live:*": "rw" } };
    const payload = `${encode({ alg: "ES256", typ: "JWT" })}.${encode(claims)}`;
    const key = { key: this.#jwtKeys.privateKey, dsaEncoding: "ieee-p1363" };
    return `${payload}.${sign("sha256", Buffer.from(payload), key).toString("base64url")}`;
  }

  #anyNode() {
    return pick([...this.#nodes.values()].filter((node) => node.isReady));
  }

  async #startNode(id) {
    const { binary, isDurable, profiles } = this.#options;
    const flags = [`--id=${id}`, ...this.#flags];
    flags.push("--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0");
    const seeds = [...this.#nodes.values()].map((node) => node.peer);
    if (seeds.length > 0) flags.push(`--seeds=${seeds}`);
    flags.push(`--data-dir=${isDurable ? id : "none"}`);

    // The caller's RINGPOST_* variables would configure the node, so it inherits nothing.
    const profile = join(profiles ?? scratch, `${id}-${randomBytes(8).toString("hex")}.profraw`);
    const options = { cwd: this.#directory, env: { LLVM_PROFILE_FILE: profile } };
    const child = spawn(binary, ["serve", ...flags], options);
    children.add(child);
    child.log = "";
    child.stderr.on("data", (data) => (child.log = (child.log + data).slice(-4000)));
    const node = { child, profile, isReady: false, isStopping: false };
    child.on("close", (code, signal) => {
      if (code !== 0 || !node.isStopping) throw new Error(`${id} exited with ${signal ?? code}`);
      children.delete(child);
    });
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const [line] = await once(createInterface({ input: child.stdout }), "line", { signal });
    const { url, peer, admin } = JSON.parse(line);
    this.#nodes.set(id, Object.assign(node, { url, peer, admin }));
    await until(`${id} is ready`, async () => (await this.#get(node, "/readyz")).ok);
    node.isReady = true;
  }

  async #stopNode(id) {
    const node = this.#nodes.get(id);
    this.#nodes.delete(id);
    node.isStopping = true;
    node.child.kill("SIGTERM");
    await until(`${id} has exited`, () => !children.has(node.child));
    if (this.#options.profiles && !statSync(node.profile, { throwIfNoEntry: false })?.size) {
      throw new Error(`${id} wrote no profile: build it with -Cprofile-generate`);
    }
  }

  async #get(node, path) {
    const options = { headers: this.#adminHeaders, signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await fetch(`http://${node.admin}${path}`, options);
    return { ok: response.ok, text: await response.text() };
  }

  async #settle() {
    await until("all nodes agree and all data is replicated", async () => {
      // Poll slowly, so that this request does not look hot in the profile.
      await sleep(250);
      const nodes = [...this.#nodes.values()];
      const responses = await Promise.all(nodes.map((node) => this.#get(node, "/v1/cluster")));
      const views = responses.map(({ text }) => JSON.parse(text));
      const isHealthy = (member) => member.state === "alive" && member.under_replicated === 0;
      return views.every(
        ({ members, digest }) =>
          members.filter(isHealthy).length === IDS.length && digest === views[0].digest,
      );
    });
  }
}
