// Runs the example as `npm start` does, and opens it in Chromium.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { type BrowserContextOptions, chromium } from "playwright-core";
import { createBackend } from "ringpost/backend";

/** Timeout for every wait. It allows for the slow tool and a busy machine. */
const TIMEOUT_MS = 120_000;

const browsers = (process.env.PATH ?? "")
  .split(":")
  .flatMap((folder) => ["chromium", "chromium-browser", "google-chrome"].map((name) => join(folder, name)));
const executablePath = process.env.RINGPOST_CHROMIUM ?? browsers.find(existsSync);

/** The reason to skip the test on this machine, or `false`. */
export const skip =
  (!process.env.RINGPOST_BIN && "no binary: set RINGPOST_BIN") ||
  (!executablePath && "no Chromium found: install it, or set RINGPOST_CHROMIUM");
if (skip && process.env.RINGPOST_INSIST === "1") throw new Error(`this test must not be skipped: ${skip}`);

export async function startExample(environment: Record<string, string> = {}) {
  const browser = await chromium.launch({ executablePath, chromiumSandbox: process.getuid?.() !== 0 });
  const directory = mkdtempSync(join(tmpdir(), "ringpost-assistant-"));
  const env = { ...process.env, PORT: "0", MODEL: "", DATA_DIR: directory, ...environment };
  let output = "";
  let { child, ended } = launch();
  /** Uncaught exceptions and console errors from all pages. */
  const errors: string[] = [];

  function launch() {
    const cwd = join(import.meta.dirname, "..");
    const child = spawn(process.execPath, ["dev/start.ts"], { cwd, env });
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => (output += text));
    }
    return { child, ended: once(child, "close") };
  }

  /** Waits until the output matches `pattern`, and returns its capture groups. */
  async function printed(pattern: RegExp) {
    const deadline = Date.now() + TIMEOUT_MS;
    while (!pattern.test(output)) {
      if (child.exitCode !== null || Date.now() > deadline) throw new Error(`no ${pattern} in:\n${output}`);
      await sleep(20);
    }
    return pattern.exec(output)!.slice(1);
  }

  /** Opens a page with its own cookies, logged in as `user`. */
  async function device(user: string, options: BrowserContextOptions = {}) {
    const [link] = await printed(new RegExp(`${user} +\\w+ +(http\\S+)\\n`));
    const page = await browser.newPage({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce", ...options });
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => errors.push(String(error.stack)));
    page.on("console", (message) => {
      // Chromium logs every failed connection to a dead node, and a page cannot suppress that.
      const isNetwork = /net::ERR_|^WebSocket connection to \S+ failed/.test(message.text());
      if (message.type() === "error" && !isNetwork) errors.push(`${message.text()} ${message.location().url}`);
    });
    await page.goto(link);
    return page;
  }

  async function backend() {
    await printed(/Ready\./);
    const nodes = output.match(/(?<=dashboard )http\S+/g)!;
    return createBackend({ nodes, apiKey: readFileSync(join(directory, "api-key"), "utf8") });
  }

  /** Closes all pages, and presses Ctrl-C. */
  async function interrupt() {
    for (const context of browser.contexts()) await context.close();
    child.kill("SIGINT");
    await ended;
  }

  /** Runs the example again on the same data. */
  async function restart() {
    await interrupt();
    output = "";
    ({ child, ended } = launch());
  }

  async function stop() {
    await interrupt();
    await browser.close();
    rmSync(directory, { recursive: true, force: true, maxRetries: 10 });
  }

  /** Returns the output, the errors and the tail of each page, for diagnosing a failure. */
  async function report() {
    const pages = browser.contexts().flatMap((context) => context.pages());
    const texts = await Promise.all(pages.map(async (page) => (await page.locator("body").ariaSnapshot()).slice(-900)));
    return [output, ...errors, ...texts].join("\n\n");
  }

  const lines = (prefix: string) => output.split("\n").filter((line) => line.startsWith(prefix));
  return { printed, lines, device, backend, errors, report, interrupt, restart, stop };
}
