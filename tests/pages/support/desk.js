// Runs examples/support-desk and drives its users' browsers.

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { Browser } from "../../../clients/js/test/support/chromium.js";
import { binary, skip, withoutBrowser } from "../../../clients/js/test/support/platform.js";
import { START_MS, until, within } from "../../../clients/js/test/support/wait.js";

const EXAMPLE = fileURLToPath(new URL("../../../examples/support-desk", import.meta.url));
const python = process.env.RINGPOST_PYTHON ?? "python3";
const evaluate = (/** @type {string} */ code) => spawnSync(python, ["-c", code], { cwd: EXAMPLE, encoding: "utf8" });

export const withoutDesk =
  withoutBrowser || skip(evaluate("import aiohttp, ringpost").status !== 0 && "no Python with aiohttp and ringpost (RINGPOST_PYTHON)");

/** Returns the fake model's canned response about parcels. */
export const parcelResponse = () => evaluate("from backend.model import RESPONSES; print([*RESPONSES.values()][0], end='')").stdout;

/** A running support desk. Like a real user, it relies only on what `run.py` prints. */
export class Desk {
  #child = spawn(python, [join(EXAMPLE, "run.py"), "--port", "0", "--ringpost", binary]);
  #closed = once(this.#child, "close");
  output = "";
  errors = "";

  async ready() {
    this.#child.stdout.on("data", (data) => (this.output += data));
    this.#child.stderr.on("data", (data) => (this.errors += data));
    await until("the desk starts", () => this.output.includes("Ready.") || this.#child.exitCode !== null, START_MS);
    if (this.#child.exitCode !== null) throw new Error(this.errors);
  }

  get directory() {
    return / are in (.*)/.exec(this.output)[1];
  }

  /** One entry per node start, including restarts. */
  get nodes() {
    const lines = this.output.matchAll(/(n\d) is up: dashboard (\S+) .* kill -9 (\d+)\n/g);
    return [...lines].map(([, id, admin, pid]) => ({ id, admin, pid: Number(pid) }));
  }

  /** @param {string} user */
  account(user) {
    const [, url, password] = new RegExp(`(\\S+) +user ${user} +password (\\S+)`).exec(this.output);
    return { url, password };
  }

  /** @param {string} user */
  pushesTo(user) {
    return this.output.split("\n").filter((line) => line.startsWith(`push to ${user} `));
  }

  /** @param {string} name */
  secret(name) {
    return readFileSync(join(this.directory, name), "utf8");
  }

  /**
   * Sends a request to the admin API on n2.
   * @param {string} path
   * @param {object} [json] if present, the request is a POST
   */
  async admin(path, json) {
    const headers = { authorization: `Bearer ${this.secret("api-key")}`, "content-type": "application/json" };
    const post = json && { method: "POST", body: JSON.stringify(json) };
    return (await fetch(this.nodes[1].admin + path, { headers, ...post })).json();
  }

  /**
   * Logs in without a browser, and returns a function that calls the backend with the session
   * cookie.
   * @param {string} user
   */
  async session(user) {
    const { url, password } = this.account(user);
    const body = new URLSearchParams({ user, password });
    const { headers } = await fetch(`${url}/api/login`, { method: "POST", headers: { origin: url }, body });
    const [cookie] = headers.get("set-cookie").split(";");
    return (path, origin = url) => fetch(`${url}/api/${path}`, { method: "POST", headers: { origin, cookie, "x-desk-user": user } });
  }

  /** Presses Ctrl-C, and returns the exit code. */
  async stop() {
    this.#child.kill("SIGINT");
    return (await within("the desk exits", this.#closed))[0];
  }
}

export class Visitor extends Browser {
  /** @returns {Promise<Visitor & {close: () => Promise<void>}>} */
  async openTab() {
    return Object.setPrototypeOf(await super.openTab(), Visitor.prototype);
  }

  /** Reloads the page and waits for the new document. */
  async reload() {
    await this.run("window.isOld = true");
    await this.call("Page.reload");
    await until("the new page", () => this.run("!window.isOld").catch(() => false));
  }

  /**
   * Waits until a matching element is visible and contains `text`.
   * @param {string} selector
   * @param {string} [text]
   */
  sees(selector, text = "") {
    const isShown = `[...document.querySelectorAll(${JSON.stringify(selector)})]
      .some((it) => it.checkVisibility() && it.textContent.includes(${JSON.stringify(text)}))`;
    // Evaluation fails while the page is loading.
    return until(`${selector} shows “${text}”`, () => this.run(isShown).catch(() => false));
  }

  /** Clicks an element as soon as it is visible. @param {string} selector */
  async click(selector) {
    await this.sees(selector);
    await super.click(selector);
  }

  /** @param {string} selector @param {string} text */
  async fill(selector, text) {
    await this.click(selector);
    await this.run("document.activeElement.select()");
    await this.type(text);
  }

  /** @param {string} user @param {string} password */
  async logIn(user, password) {
    await this.fill("#user", user);
    await this.fill("#password", password);
    await this.press("Enter");
  }

  /** @param {string} title */
  async openTicket(title) {
    await this.fill("#subject", title);
    await this.press("Enter");
  }

  /** @param {string} text */
  async write(text) {
    await this.fill("#text", text);
    await this.press("Enter");
  }

  /**
   * Returns the text of each message from one sender in the open ticket.
   * @param {string} from
   * @returns {Promise<string[]>}
   */
  textsOf(from) {
    return this.run(`[...document.querySelectorAll("[data-from=${from}] .text")].map((it) => it.textContent)`);
  }
}
