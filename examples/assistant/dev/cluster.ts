// Runs a local three-node cluster that exits with this process. In production, use systemd or
// Kubernetes instead.

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";

/**
 * Long enough for the longest response to finish while the node is down. The test relies on this: a
 * returning node restarts the timeouts in the rooms it takes back, so the slow tool would no longer
 * outlast one.
 */
const RESTART_AFTER_S = 120;

/** A node process. It binds free ports on its first start, and reuses them on restart. */
type Node = { id: string; listen: string; peer: string; admin: string; process?: ChildProcess };

/** npm runs scripts in the package directory. INIT_CWD is where the user ran the command. */
const userPath = (path: string) => resolve(process.env.INIT_CWD ?? "", path);

function findBinary(): string {
  if (process.env.RINGPOST_BIN) return userPath(process.env.RINGPOST_BIN);
  console.log("Building Ringpost. The first build takes a few minutes.");
  try {
    const flags = ["build", "--locked", "--message-format=json-render-diagnostics"];
    const output = execFileSync("cargo", flags, { stdio: ["ignore", "pipe", "inherit"], maxBuffer: Infinity });
    return String(output).trim().split("\n").map((line) => JSON.parse(line).executable).find(Boolean);
  } catch {
    throw new Error("The build failed. Install Rust 1.100 or later, or set RINGPOST_BIN to a prebuilt binary.");
  }
}

const running = new Set<ChildProcess>();
let isStopping = false;

/** Stops the nodes cleanly, so that their latest writes are on disk for the next run. */
export async function stopCluster() {
  isStopping = true;
  const exits = [...running].map((child) => once(child, "exit"));
  for (const child of running) child.kill("SIGTERM");
  await Promise.all(exits);
}

/** Starts the nodes with the given extra flags, and returns their URLs and secrets. */
export async function startCluster(flags: string[]) {
  const binary = findBinary();
  const directory = userPath(process.env.DATA_DIR || join(import.meta.dirname, "../data"));
  mkdirSync(directory, { recursive: true, mode: 0o700 });
  const free = "127.0.0.1:0";
  const nodes: Node[] = ["n1", "n2", "n3"].map((id) => ({ id, listen: free, peer: free, admin: free }));
  process.on("exit", () => {
    for (const node of nodes) node.process?.kill("SIGKILL");
  });

  /** Returns a secret, which the first run generates. */
  function loadSecret(file: string) {
    const path = join(directory, file);
    if (!existsSync(path)) writeFileSync(path, randomBytes(32).toString("base64"), { mode: 0o600 });
    return readFileSync(path, "utf8");
  }

  async function start(node: Node) {
    const seeds = nodes.filter((other) => other.process).map((other) => other.peer);
    const nodeFlags = [`--id=${node.id}`, `--data-dir=${node.id}`, `--config=${import.meta.dirname}/node.toml`];
    const addresses = [`--listen=${node.listen}`, `--peer-listen=${node.peer}`, `--admin-listen=${node.admin}`];
    if (seeds.length > 0) addresses.push(`--seeds=${seeds}`);
    // Pass only PATH, because RINGPOST_* variables would override node.toml.
    const env = { PATH: process.env.PATH };
    // Detaching keeps the terminal's Ctrl-C from the node, so that it receives only one signal.
    const options = { cwd: directory, env, detached: true };
    const child = spawn(binary, ["serve", ...nodeFlags, ...addresses, ...flags], options);
    await once(child, "spawn");
    node.process = child;
    running.add(child);
    child.on("exit", () => running.delete(child));
    const log = join(directory, `${node.id}.log`);
    child.stderr.on("data", (text) => appendFileSync(log, text));

    const [line] = await Promise.race([once(createInterface(child.stdout), "line"), once(child, "close")]);
    if (typeof line !== "string") throw new Error(`${node.id} did not start:\n${readFileSync(log)}`);
    const { url, peer, admin } = JSON.parse(line);
    Object.assign(node, { listen: new URL(url).host, peer, admin });
    console.log(`${node.id} is up: dashboard http://${admin}  to crash it: kill -9 ${child.pid}`);
    child.on("exit", () => {
      if (isStopping) return;
      console.log(`${node.id} is down; restarting in ${RESTART_AFTER_S} s`);
      setTimeout(start, RESTART_AFTER_S * 1000, node);
    });
  }

  const files = ["api-key", "jwt-secret", "webhook-secret", "cluster-secret"];
  const [apiKey, jwtSecret, webhookSecret] = files.map(loadSecret);
  for (const node of nodes) await start(node);
  console.log(`Logs, data and the dashboard's api-key are in ${directory}`);
  return {
    clientUrls: nodes.map((node) => `ws://${node.listen}`),
    adminUrls: nodes.map((node) => `http://${node.admin}`),
    apiKey,
    jwtSecret,
    webhookSecret,
  };
}
