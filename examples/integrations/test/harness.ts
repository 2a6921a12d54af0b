// Runs an app against a three-node cluster and a fake model, and opens it in Chromium.
//
// Every app's backend follows the same conventions:
//
// - It reads PORT, MODEL_URL, MODEL, JWT_SECRET, RINGPOST_NODES (admin URLs), RINGPOST_URLS (URLs
//   for browsers) and, if it has one, DATABASE. Lists are comma-separated.
// - It prints `http://127.0.0.1:PORT` once it is listening, and drains and exits on SIGTERM.
// - It serves the chat `ID` at `/?chat=ID` to the user `alice`.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test, type TestContext } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { type Browser, chromium, type Locator, type Page } from "playwright-core";
import { signToken } from "ringpost/backend";

import { Cluster } from "../../../clients/js/test/support/cluster.js";
import * as platform from "../../../clients/js/test/support/platform.js";
import { START_MS, TIMEOUT_MS, until } from "../../../clients/js/test/support/wait.js";
import { startModel } from "./model.ts";

export { until };
export const ROOT = join(import.meta.dirname, "..");
export const USER = "alice";

export interface App {
  /** The backend's command line, which runs in the package directory. */
  command: string[];
  /** The reason to skip the app on this machine. */
  skip?: string | false;
  /** Returns a chat's room. Default: the chat's ID. */
  roomOf?: (chat: string) => string;
  /** Replaces the default locators. */
  locators?: Partial<typeof LOCATORS>;
}

const LOCATORS = {
  /** Enter sends its text. */
  input: (page: Page): Locator => page.getByRole("textbox"),
  /** One element per message, which contains only that message's text. */
  messages: (page: Page): Locator => page.getByRole("article"),
  /** Present only while a response is in progress. */
  stop: (page: Page): Locator => page.getByRole("button", { name: "Stop" }),
  error: (page: Page): Locator => page.getByRole("alert"),
};

/** A page with its own cookies and connections. */
export class Device {
  page: Page;
  /** Console warnings from Ringpost. */
  warnings: string[] = [];
  /** Uncaught exceptions and console errors. */
  errors: string[] = [];
  /** The URLs of the open WebSockets. */
  sockets = new Map<object, string>();
  #locators: typeof LOCATORS;

  constructor(page: Page, app: App) {
    this.page = page;
    this.#locators = { ...LOCATORS, ...app.locators };
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => this.errors.push(String(error.stack)));
    page.on("console", (message) => {
      const text = message.text();
      // Chromium logs every failed request, and a page cannot suppress that.
      const isNetwork = /^Failed to load resource|^WebSocket connection to \S+ failed/.test(text);
      if (message.type() === "error" && !isNetwork) this.errors.push(text);
      if (text.startsWith("Ringpost:")) this.warnings.push(text);
    });
    page.on("websocket", (socket) => {
      this.sockets.set(socket, socket.url());
      socket.on("close", () => this.sockets.delete(socket));
    });
  }

  locate(name: keyof typeof LOCATORS) {
    return this.#locators[name](this.page);
  }

  async send(text: string) {
    await this.locate("input").fill(text);
    await this.locate("input").press("Enter");
  }

  stop() {
    return this.locate("stop").click();
  }

  async reload() {
    await this.page.reload();
  }

  /** Waits until the page shows exactly these messages. */
  async shows(...expected: string[]) {
    let actual: string[] = [];
    const matches = async () => {
      actual = (await this.locate("messages").allTextContents()).map((text) => text.trim());
      return isDeepStrictEqual(actual, expected);
    };
    await until("the messages match", matches).catch(() => assert.deepEqual(actual, expected));
  }

  /** Waits until the response has ended without an error, and the page shows these messages. */
  async settlesOn(...expected: string[]) {
    await this.shows(...expected);
    await this.locate("stop").waitFor({ state: "hidden" });
    await this.shows(...expected);
    assert.deepEqual(await this.locate("error").allTextContents(), []);
  }
}

/** The app's backend. It binds a free port on its first start, and reuses it on restart. */
class Backend {
  url = "http://127.0.0.1:0";
  /** The output of all runs. */
  output = "";
  #child: ChildProcess | undefined;
  #command: string[];
  #environment: Record<string, string>;

  constructor(command: string[], environment: Record<string, string>) {
    this.#command = command;
    this.#environment = environment;
  }

  get isRunning() {
    return this.#child?.exitCode === null && this.#child.signalCode === null;
  }

  async start() {
    const [program, ...flags] = this.#command;
    const env = { ...process.env, ...this.#environment, PORT: new URL(this.url).port };
    const child = (this.#child = spawn(program, flags, { cwd: ROOT, env }));
    const offset = this.output.length;
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => (this.output += text));
    }
    const printedUrl = () => {
      assert.ok(this.isRunning, `the backend exited:\n${this.output}`);
      return /http:\/\/127\.0\.0\.1:\d+(?=\D)/.exec(this.output.slice(offset))?.[0];
    };
    this.url = await until("the backend is listening", printedUrl, START_MS);
  }

  /** Sends SIGTERM, and waits until the backend no longer accepts connections. */
  async terminate() {
    this.#child!.kill("SIGTERM");
    const isRefused = () =>
      new Promise<boolean>((resolve) => {
        const socket = connect(Number(new URL(this.url).port), "127.0.0.1");
        socket.on("connect", () => resolve(!socket.destroy())).on("error", () => resolve(true));
      });
    await until("the backend stops listening", isRefused);
  }

  exited() {
    return until("the backend exits", () => !this.isRunning);
  }

  async kill() {
    this.#child?.kill("SIGKILL");
    await this.exited();
  }
}

/** Everything that an app's tests share. The fields are set before the first test runs. */
export class Stack {
  cluster!: Cluster;
  model!: Awaited<ReturnType<typeof startModel>>;
  backend!: Backend;
  /** The path of the app's SQLite database. */
  database!: string;
  #app: App;
  #browser: Browser | undefined;
  #directory: string | undefined;
  #devices: Device[] = [];

  constructor(app: App) {
    this.#app = app;
  }

  async start() {
    const directory = (this.#directory = mkdtempSync(join(tmpdir(), "ringpost-integrations-")));
    const [secret, secretFile] = [randomUUID(), join(directory, "jwt-secret")];
    writeFileSync(secretFile, secret);
    const token: any = await signToken({ sub: USER }, secret);
    const tokenOf: any = () => token;
    this.cluster = await Cluster.start(3, ["--jwt-secret-file", secretFile], [], tokenOf);
    this.model = await startModel();
    this.database = join(directory, "chats.db");
    // The user's node comes first, so that the backend and the pages depend on the same node.
    const home = await this.cluster.nodes[0].locate(USER, token);
    const nodes = this.cluster.nodes.sort((a, b) => Number(b.id === home) - Number(a.id === home));
    this.backend = new Backend(this.#app.command, {
      MODEL_URL: this.model.url,
      MODEL: "fake",
      JWT_SECRET: secret,
      RINGPOST_NODES: nodes.map((node) => `http://${node.adminAddress}`).join(),
      RINGPOST_URLS: nodes.map((node) => node.url).join(),
      DATABASE: this.database,
    });
    const chromiumSandbox = process.getuid?.() !== 0;
    this.#browser = await chromium.launch({ executablePath: platform.chromium, chromiumSandbox });
    await this.backend.start();
  }

  async stop() {
    this.model?.stop();
    await Promise.all([this.#browser?.close(), this.backend?.kill(), this.cluster?.stop()]);
    if (this.#directory) rmSync(this.#directory, { recursive: true, force: true });
  }

  roomOf(chat: string) {
    return this.#app.roomOf?.(chat) ?? chat;
  }

  /** Opens a chat on a new device. `prepare` runs before the page loads. */
  async open(chat: string, prepare?: (page: Page) => Promise<unknown>) {
    const device = new Device(await this.#browser!.newPage(), this.#app);
    this.#devices.push(device);
    await prepare?.(device.page);
    await device.page.goto(`${this.backend.url}/?chat=${chat}`);
    await device.locate("input").waitFor();
    return device;
  }

  /**
   * Defines a test, which receives a new chat ID. It fails if a page logs an error or a warning, or
   * if the model receives a call that the test did not expect.
   */
  test(name: string, run: (chat: string, t: TestContext) => Promise<void>) {
    test(name, async (t) => {
      if (!this.backend.isRunning) await this.backend.start();
      const offset = this.backend.output.length;
      const logged = () => this.#devices.flatMap(({ errors, warnings }) => errors.concat(warnings));
      try {
        await run(randomUUID(), t);
        assert.deepEqual(logged(), []);
        assert.deepEqual(this.model.pending.map(({ prompt }) => prompt), []);
      } catch (error) {
        const pages = this.#devices.map(({ page }) => page.locator("body").ariaSnapshot());
        const snapshots = await Promise.all(pages.map((page) => page.catch(() => "(closed)")));
        t.diagnostic([this.backend.output.slice(offset), ...logged(), ...snapshots].join("\n\n"));
        await this.backend.kill();
        throw error;
      } finally {
        this.model.reset();
        await Promise.all(this.#devices.splice(0).map(({ page }) => page.close()));
      }
    });
  }
}

/** Defines an app's test suite. Its tests run in order, against the same cluster. */
export function describeApp(name: string, app: App, define: (stack: Stack) => void) {
  describe(name, { skip: platform.withoutBrowser || platform.skip(app.skip ?? false) }, () => {
    const stack = new Stack(app);
    before(() => stack.start());
    after(() => stack.stop());
    define(stack);
  });
}
