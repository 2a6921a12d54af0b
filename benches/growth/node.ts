// A node with a data directory and an SQLite archive, and the ways to call it. Linux only, because
// its CPU time comes from /proc.

import { execFile, spawn, type ChildProcess } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { connect, type Client, type Options } from "ringpost";
import { createBackend, signToken, type Backend } from "ringpost/backend";

const { RINGPOST_BIN: binary = "ringpost", GROWTH_PYTHON: python = "python3" } = process.env;
const FLAGS = "serve --id n1 --archive --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen 127.0.0.1:0";
/** With these, no limit paces an operation, and no token is needed. */
export const UNLIMITED = "--insecure-users --message-rate 100000 --message-burst 100000 --max-presence-users 1000";
export const SECRET = randomBytes(32).toString("base64");
/** A node is quiet once it uses less than a tenth of a core for this long. */
const QUIET_MS = 100;
const WAIT_MS_MAX = 120_000;

/** The CPU time of the commands that have ended, in milliseconds. */
let commandsMs = 0;

/** Returns the CPU time of this process and its commands, in milliseconds. */
export function callerMs(): number {
  const { user, system } = process.cpuUsage();
  return (user + system) / 1000 + commandsMs;
}

export const tokenOf = (sub: string): Promise<string> => signToken({ sub }, SECRET);

export async function until(condition: () => unknown, intervalMs = 10): Promise<void> {
  const deadline = performance.now() + WAIT_MS_MAX;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out: ${condition.toString()}`);
    await sleep(intervalMs);
  }
}

const DIRECTORY = mkdtempSync(join(tmpdir(), "ringpost-growth-"));
const running = new Set<ChildProcess>();
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));
process.on("exit", () => {
  for (const child of running) child.kill("SIGKILL");
  rmSync(DIRECTORY, { recursive: true, maxRetries: 5 });
});

export class Node implements AsyncDisposable {
  readonly directory = mkdtempSync(join(DIRECTORY, "node-"));
  admin = "";
  url = "";
  api!: Backend;
  #process!: ChildProcess;
  #needsTokens = false;
  #clients: Client[] = [];
  /** The last known CPU time of each thread, in nanoseconds, including those that have exited. */
  #threads = new Map<string, number>();

  /** In the flags, `SECRET` stands for a file with that secret. */
  static async start(more = UNLIMITED): Promise<Node> {
    const node = new Node();
    const secret = join(node.directory, "secret");
    writeFileSync(secret, SECRET, { mode: 0o600 });
    const flags = `${FLAGS} ${more}`.split(" ").map((word) => (word === "SECRET" ? secret : word));
    flags.push("--data-dir", join(node.directory, "data"));
    node.#needsTokens = flags.includes("--jwt-secret-file");
    const child = spawn(binary, flags, { stdio: ["ignore", "pipe", "inherit"], env: { RUST_LOG: "error" } });
    node.#process = child;
    running.add(child);
    const { value: line } = await createInterface(child.stdout)[Symbol.asyncIterator]().next();
    if (!line) throw new Error(`${binary} did not start`);
    const ready = JSON.parse(line);
    [node.admin, node.url] = [`http://${ready.admin}`, ready.url];
    node.api = createBackend({ nodes: node.admin, timeoutMs: WAIT_MS_MAX, attemptTimeoutMs: WAIT_MS_MAX });
    await node.api.readyz();
    return node;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
    if (this.#process.kill("SIGKILL")) await once(this.#process, "exit");
    running.delete(this.#process);
    rmSync(this.directory, { recursive: true });
  }

  /** Returns the node's CPU time, in milliseconds. The process's own counter has steps of 10 ms. */
  cpuMs(): number {
    const tasks = `/proc/${this.#process.pid}/task`;
    for (const id of readdirSync(tasks)) {
      try {
        this.#threads.set(id, parseInt(readFileSync(`${tasks}/${id}/schedstat`, "utf8")));
      } catch {
        // The thread has just exited.
      }
    }
    return this.#threads.values().reduce((sum, ns) => sum + ns, 0) / 1e6;
  }

  /** Waits for the work that continues after a response. */
  async quiet(): Promise<void> {
    await until(async () => {
      const before = this.cpuMs();
      await sleep(QUIET_MS);
      return this.cpuMs() - before < QUIET_MS / 10;
    }, 0);
  }

  /** Waits until the archive has everything, so that the next operation does not pay for it. */
  async archived(): Promise<void> {
    await this.#untilZero("ringpost_feed_bytes");
  }

  /** Waits until only the archive has the conversations. */
  async passive(): Promise<void> {
    await this.#untilZero("ringpost_conversations_active");
  }

  async #untilZero(metric: string): Promise<void> {
    await until(async () => (await this.api.metrics()).includes(`\n${metric} 0\n`), 100);
    await this.quiet();
  }

  async connect(user: string, options: Partial<Options> = {}): Promise<Client> {
    const login = this.#needsTokens ? { token: await tokenOf(user) } : { user };
    const client = connect({ url: this.url, ...login, catchUp: false, outstandingMax: 1024, ...options });
    this.#clients.push(client);
    await client.ready;
    return client;
  }

  /** Runs a `ringpost` command, against the admin address unless it names another. */
  async cli(...words: string[]): Promise<void> {
    if (!words.includes("--node")) words.push("--node", this.admin);
    const { stdout } = await promisify(execFile)("bash", ["--norc", "-c", '"$@" >/dev/null && times', "-", binary, ...words]);
    // The second line has the command's user and system time.
    for (const [, minutes, seconds] of stdout.split("\n")[1].matchAll(/(\d+)m([\d.,]+)s/g)) {
      commandsMs += (Number(minutes) * 60 + Number(seconds.replace(",", "."))) * 1000;
    }
  }

  async python(operation: string, size: number): Promise<void> {
    const script = join(import.meta.dirname, "library.py");
    commandsMs += Number((await promisify(execFile)(python, [script, this.admin, operation, `${size}`])).stdout);
  }

  /** Writes a file for `ringpost import`, and returns its path. */
  lines(lines: object[]): string {
    const path = join(this.directory, "lines");
    writeFileSync(path, lines.map((line) => JSON.stringify(line)).join("\n"));
    return path;
  }
}
