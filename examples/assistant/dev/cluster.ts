// Runs a local three-node cluster that exits with this process. In production, use systemd or
// Kubernetes instead.

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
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

function findBinary(): string {
  // npm runs scripts in the package directory. INIT_CWD is where the user ran the command.
  if (process.env.RINGPOST_BIN) return resolve(process.env.INIT_CWD ?? "", process.env.RINGPOST_BIN);
  console.log("Building Ringpost. The first build takes a few minutes.");
  try {
    const flags = ["build", "--release", "--locked", "--message-format=json-render-diagnostics"];
    const output = execFileSync("cargo", flags, { stdio: ["ignore", "pipe", "inherit"], maxBuffer: Infinity });
    return String(output).trim().split("\n").map((line) => JSON.parse(line).executable).find(Boolean);
  } catch {
    throw new Error("The build failed. Install Rust 1.88 or later, or set RINGPOST_BIN to a prebuilt binary.");
  }
}

/** Starts the nodes with the given extra flags, and returns their URLs and secrets. */
export async function startCluster(flags: string[]) {
  const binary = findBinary();
  const directory = mkdtempSync(join(tmpdir(), "ringpost-assistant-"));
  const free = "127.0.0.1:0";
  const nodes: Node[] = ["n1", "n2", "n3"].map((id) => ({ id, listen: free, peer: free, admin: free }));
  process.on("exit", () => {
    // The data is temporary, so there is no need to drain.
    for (const node of nodes) node.process?.kill("SIGKILL");
    rmSync(directory, { recursive: true, force: true, maxRetries: 10 });
  });

  function createSecret(file: string) {
    const secret = randomBytes(32).toString("base64");
    writeFileSync(join(directory, file), secret, { mode: 0o600 });
    return secret;
  }

  async function start(node: Node) {
    const seeds = nodes.filter((other) => other.process).map((other) => other.peer);
    const nodeFlags = [`--id=${node.id}`, `--data-dir=${node.id}`, `--config=${import.meta.dirname}/node.toml`];
    const addresses = [`--listen=${node.listen}`, `--peer-listen=${node.peer}`, `--admin-listen=${node.admin}`];
    if (seeds.length > 0) addresses.push(`--seeds=${seeds}`);
    // Pass only PATH, because RINGPOST_* variables would override node.toml.
    const env = { PATH: process.env.PATH };
    const child = spawn(binary, ["serve", ...nodeFlags, ...addresses, ...flags], { cwd: directory, env });
    await once(child, "spawn");
    node.process = child;
    const log = join(directory, `${node.id}.log`);
    child.stderr.on("data", (text) => appendFileSync(log, text));

    const [line] = await Promise.race([once(createInterface(child.stdout), "line"), once(child, "close")]);
    if (typeof line !== "string") throw new Error(`${node.id} did not start:\n${readFileSync(log)}`);
    const { url, peer, admin } = JSON.parse(line);
    Object.assign(node, { listen: new URL(url).host, peer, admin });
    console.log(`${node.id} is up: dashboard http://${admin}  to crash it: kill -9 ${child.pid}`);
    child.on("exit", () => {
      console.log(`${node.id} is down; restarting in ${RESTART_AFTER_S} s`);
      setTimeout(start, RESTART_AFTER_S * 1000, node);
    });
  }

  const files = ["api-key", "jwt-secret", "webhook-secret", "cluster-secret"];
  const [apiKey, jwtSecret, webhookSecret] = files.map(createSecret);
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
