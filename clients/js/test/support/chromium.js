// Drives headless Chromium over the DevTools protocol.

import { spawn } from "node:child_process";
import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";

import { chromium, WebSocket } from "./platform.js";
import { START_MS, until, within } from "./wait.js";

const FLAGS = [
  ...["--headless=new", "--no-sandbox", "--disable-gpu", "--remote-debugging-port=0", "--no-first-run"],
  ...["--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars"],
  // `/dev/shm` is too small for screenshots in containers.
  "--disable-dev-shm-usage",
];

/** @typedef {{code?: string, text?: string, windowsVirtualKeyCode: number}} Key */
/**
 * Key event fields that cannot be derived from the key's name.
 * @type {Record<string, Key>}
 */
const KEYS = {
  Enter: { text: "\r", windowsVirtualKeyCode: 13 },
  Tab: { windowsVirtualKeyCode: 9 },
  " ": { code: "Space", text: " ", windowsVirtualKeyCode: 32 },
  ArrowDown: { windowsVirtualKeyCode: 40 },
};

/** A browser with a single page. */
export class Browser {
  #process;
  #profile;
  #socket;
  #session;
  #lastId = 0;
  #pending = new Map();
  /**
   * Exceptions, logged errors, and violations of the page's Content-Security-Policy.
   * @type {string[]}
   */
  errors = [];
  /**
   * Failed requests and connections.
   * @type {string[]}
   */
  failures = [];

  /**
   * Starts the browser and loads a page. Stops the browser if this fails.
   * @param {string} url
   */
  async start(url) {
    try {
      await this.#load(url);
    } catch (error) {
      await this.stop();
      throw error;
    }
  }

  /**
   * Spawns the browser and returns its DevTools URL. On failure, the error includes the browser's
   * stderr.
   */
  async #launch() {
    this.#profile = await mkdtemp(join(tmpdir(), "ringpost-browser-"));
    const flags = [...FLAGS, `--user-data-dir=${this.#profile}`, "about:blank"];
    this.#process = spawn(chromium, flags, { stdio: ["ignore", "ignore", "pipe"] });
    const stderr = [];
    const listening = new Promise((resolve, reject) => {
      createInterface({ input: this.#process.stderr }).on("line", (line) => {
        stderr.push(line);
        const url = /DevTools listening on (\S+)/.exec(line)?.[1];
        if (url) resolve(url);
      });
      this.#process.once("exit", (code, signal) => reject(new Error(`the browser exited with ${signal ?? code}`)));
    });
    return within("the browser", listening, START_MS).catch(({ message }) => {
      throw new Error([message, ...stderr].join("\n"));
    });
  }

  /** @param {string} url */
  async #load(url) {
    // Chromium occasionally fails to start. None of our code has loaded at that point, so retrying
    // cannot mask a bug in a page.
    const devToolsUrl = await this.#launch().catch(async ({ message }) => {
      console.error(`restarting the browser: ${message}`);
      await this.stop();
      return this.#launch();
    });
    await this.#attach(devToolsUrl, url);
  }

  /** Opens the current page in a second tab. The returned object's `close` closes only that tab. */
  async openTab() {
    const tab = new Browser();
    tab.errors = this.errors;
    const targetId = await tab.#attach(this.#socket.url, await this.run("location.href"));
    const isLoaded = `location.protocol !== "about:" && document.readyState === "complete"`;
    await until("the tab", () => tab.run(isLoaded).catch(() => false));
    let closing;
    const close = () => (closing ??= this.call("Target.closeTarget", { targetId }).then(() => tab.stop()));
    return Object.assign(tab, { close });
  }

  /**
   * Opens a tab and returns its target ID.
   * @param {string} devToolsUrl
   * @param {string} url
   */
  async #attach(devToolsUrl, url) {
    this.#socket = new WebSocket(devToolsUrl);
    this.#socket.onmessage = ({ data }) => this.#onMessage(JSON.parse(data));
    const opened = new Promise((resolve, reject) => {
      this.#socket.onopen = resolve;
      this.#socket.onerror = () => reject(new Error("cannot connect to the browser"));
    });
    await within("a connection to the browser", opened);
    const { targetId } = await this.call("Target.createTarget", { url: "about:blank" });
    this.#session = (await this.call("Target.attachToTarget", { targetId, flatten: true })).sessionId;
    for (const domain of ["Page", "Runtime", "Log"]) await this.call(`${domain}.enable`);
    await this.call("Page.navigate", { url });
    return targetId;
  }

  #onMessage({ id, result, error, method, params }) {
    if (method) return this.#onEvent(method, params);
    const pending = this.#pending.get(id);
    this.#pending.delete(id);
    if (error) pending?.reject(new Error(error.message));
    else pending?.resolve(result);
  }

  #onEvent(method, params) {
    if (method === "Runtime.exceptionThrown") {
      const { text, exception } = params.exceptionDetails;
      this.errors.push(exception?.description ?? text);
    } else if (method === "Runtime.consoleAPICalled" && ["error", "assert"].includes(params.type)) {
      this.errors.push(params.args.map(({ value, description }) => value ?? description).join(" "));
    } else if (method === "Log.entryAdded" && params.entry.level === "error") {
      const { source, text, url } = params.entry;
      const isNetwork = source === "network" || /^WebSocket connection to \S+ failed/.test(text);
      (isNetwork ? this.failures : this.errors).push(`${text} ${url ?? ""}`);
    }
  }

  /**
   * Sends a DevTools protocol command.
   * @param {string} method
   * @param {object} [params]
   */
  call(method, params = {}) {
    const id = (this.#lastId += 1);
    const reply = new Promise((resolve, reject) => this.#pending.set(id, { resolve, reject }));
    this.#socket.send(JSON.stringify({ id, method, params, sessionId: this.#session }));
    return within(method, reply);
  }

  /**
   * Evaluates an expression in the page and returns its value.
   * @param {string} expression
   */
  async run(expression) {
    const options = { expression, awaitPromise: true, returnByValue: true };
    const { result, exceptionDetails } = await this.call("Runtime.evaluate", options);
    if (exceptionDetails) throw new Error(exceptionDetails.exception?.description ?? exceptionDetails.text);
    return result.value;
  }

  /**
   * Waits until an expression in the page is truthy, and returns its value.
   * @param {string} what
   * @param {string} expression
   */
  until(what, expression, timeoutMs = undefined) {
    return until(what, () => this.run(expression), timeoutMs);
  }

  /**
   * Clicks the center of an element using real mouse events.
   * @param {string} selector
   */
  async click(selector) {
    const at = await this.run(`(() => {
      const element = document.querySelector(${JSON.stringify(selector)});
      element.scrollIntoView({ block: "center", behavior: "instant" });
      const { x, y, width, height } = element.getBoundingClientRect();
      return { x: x + width / 2, y: y + height / 2 };
    })()`);
    const button = { ...at, button: "left", clickCount: 1 };
    await this.call("Input.dispatchMouseEvent", { type: "mousePressed", ...button });
    await this.call("Input.dispatchMouseEvent", { type: "mouseReleased", ...button });
  }

  /**
   * Types into the focused element.
   * @param {string} text
   */
  type(text) {
    return this.call("Input.insertText", { text });
  }

  /** @param {string} key */
  async press(key, { shift = false } = {}) {
    const event = { key, code: key, ...KEYS[key], modifiers: shift ? 8 : 0 };
    await this.call("Input.dispatchKeyEvent", { type: event.text ? "keyDown" : "rawKeyDown", ...event });
    await this.call("Input.dispatchKeyEvent", { type: "keyUp", ...event, text: undefined });
  }

  /**
   * Emulates a screen size and color scheme.
   * @param {{width: number, height?: number, dark?: boolean, phone?: boolean}} options
   */
  async emulate({ width, height = 900, dark = false, phone = false }) {
    const screen = { width, height, deviceScaleFactor: phone ? 2 : 1, mobile: phone };
    await this.call("Emulation.setDeviceMetricsOverride", screen);
    const scheme = { name: "prefers-color-scheme", value: dark ? "dark" : "light" };
    await this.call("Emulation.setEmulatedMedia", { features: [scheme] });
  }

  /**
   * Saves a screenshot of the full page, or of just the viewport.
   * @param {string} path
   */
  async screenshot(path, { fullPage = true } = {}) {
    const { data } = await this.call("Page.captureScreenshot", { format: "png", captureBeyondViewport: fullPage });
    await mkdir(dirname(path), { recursive: true });
    await writeFile(path, Buffer.from(data, "base64"));
  }

  async stop() {
    this.#socket?.close();
    if (!this.#process) return;
    this.#process.kill("SIGKILL");
    const hasExited = (this.#process.exitCode ?? this.#process.signalCode) !== null;
    if (!hasExited) await new Promise((resolve) => this.#process.once("exit", resolve));
    // Retry, because the browser's child processes may briefly keep writing to the profile.
    await rm(this.#profile, { recursive: true, force: true, maxRetries: 20 });
  }
}
