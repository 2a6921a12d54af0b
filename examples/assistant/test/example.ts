// Runs the example as `npm start` does, and opens it in Chromium.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { type BrowserContextOptions, chromium } from "playwright-core";
import { createBackend } from "ringpost/backend";

/** For anything that the test waits for. It includes the slow tool, and a busy machine. */
const PATIENCE_MS = 120_000;

const browsers = (process.env.PATH ?? "")
  .split(":")
  .flatMap((folder) => ["chromium", "chromium-browser", "google-chrome"].map((name) => join(folder, name)));
const executablePath = process.env.RINGPOST_CHROMIUM ?? browsers.find(existsSync);

/** Why the test cannot run here, or `false`. */
export const skip =
  (!process.env.RINGPOST_BIN && "no program: set RINGPOST_BIN") ||
  (!executablePath && "no Chromium found: install it, or set RINGPOST_CHROMIUM");
if (skip && process.env.RINGPOST_INSIST === "1") throw new Error(`this test must not be skipped: ${skip}`);

export async function startExample(environment: Record<string, string> = {}) {
  const browser = await chromium.launch({ executablePath, chromiumSandbox: process.getuid?.() !== 0 });
  const env = { ...process.env, PORT: "0", MODEL: "", ...environment };
  const child = spawn(process.execPath, ["dev/start.ts"], { cwd: join(import.meta.dirname, ".."), env });
  const ended = once(child, "close");
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream.setEncoding("utf8").on("data", (text) => (output += text));
  /** The exceptions and the logged errors of all pages. */
  const errors: string[] = [];

  /** Waits until the terminal shows a pattern, and returns its groups. */
  async function printed(pattern: RegExp) {
    const deadline = Date.now() + PATIENCE_MS;
    while (!pattern.test(output)) {
      if (child.exitCode !== null || Date.now() > deadline) throw new Error(`no ${pattern} in:\n${output}`);
      await sleep(20);
    }
    return pattern.exec(output)!.slice(1);
  }

  /** Returns a page with cookies of its own, on which this user has logged in. */
  async function device(user: string, options: BrowserContextOptions = {}) {
    const [link] = await printed(new RegExp(`${user} +\\w+ +(http\\S+)\\n`));
    const page = await browser.newPage({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce", ...options });
    page.setDefaultTimeout(PATIENCE_MS);
    page.on("pageerror", (error) => errors.push(String(error.stack)));
    page.on("console", (message) => {
      // Chromium logs each attempt to reach a dead node. A page cannot prevent that.
      const isNetwork = /net::ERR_|^WebSocket connection to \S+ failed/.test(message.text());
      if (message.type() === "error" && !isNetwork) errors.push(`${message.text()} ${message.location().url}`);
    });
    await page.goto(link);
    return page;
  }

  async function backend() {
    const [directory] = await printed(/api-key are in (.+)\n/);
    const nodes = output.match(/(?<=dashboard )http\S+/g)!;
    return createBackend({ nodes, apiKey: readFileSync(join(directory, "api-key"), "utf8") });
  }

  async function stop() {
    await browser.close();
    child.kill("SIGINT");
    await ended;
  }

  /** Returns the terminal, the errors, and the end of each page, to explain a failure. */
  async function report() {
    const pages = browser.contexts().flatMap((context) => context.pages());
    const texts = await Promise.all(pages.map(async (page) => (await page.locator("body").ariaSnapshot()).slice(-900)));
    return [output, ...errors, ...texts].join("\n\n");
  }

  const lines = (beginning: string) => output.split("\n").filter((line) => line.startsWith(beginning));
  return { printed, lines, device, backend, errors, report, stop };
}
