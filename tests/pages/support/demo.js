// Runs `ringpost demo` and drives its page in a browser.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { Browser } from "../../../clients/js/test/support/chromium.js";
import { binary } from "../../../clients/js/test/support/platform.js";
import { START_MS, until, within } from "../../../clients/js/test/support/wait.js";

/**
 * Returns the path for a screenshot.
 * @param {string} name
 */
export const artefact = (name) => fileURLToPath(new URL(`../../artefacts/${name}.png`, import.meta.url));

/**
 * Returns the selector for a user's pane.
 * @param {string} user
 */
export const pane = (user) => `[data-user=${user}]`;
const card = (id) => `#nodes li:nth-child(${id.slice(1)})`;

export class Demo extends Browser {
  #child;
  url = "";

  static async open(nodes = 3) {
    const demo = new Demo();
    try {
      await demo.#open(nodes);
    } catch (error) {
      await demo.stop();
      throw error;
    }
    return demo;
  }

  /** @param {number} nodes */
  async #open(nodes) {
    const flags = ["--nodes", String(nodes), "--listen", "127.0.0.1:0"];
    this.#child = spawn(binary, ["demo", ...flags], { stdio: ["ignore", "pipe", "inherit"] });
    const opened = new Promise((resolve, reject) => {
      createInterface({ input: this.#child.stdout }).on("line", (line) => {
        const url = /^Open (\S+)/.exec(line)?.[1];
        if (url) resolve(url);
      });
      this.#child.once("exit", () => reject(new Error("the demo has exited")));
    });
    this.url = await within("the demo", opened);
    await this.start(this.url);
    await this.emulate({ width: 1440 });
    const onRing = `document.querySelectorAll("#ring-nodes .ring-node:not(.gone)").length`;
    await this.until("all nodes share the ring", `${onRing} === ${nodes}`);
    // Users who connected before the ring was complete may still be redirected.
    for (const user of ["alice", "bob"]) await this.waitForOwner(user);
    // Adding this reaction is the last step in seeding the demo data.
    await until("the desk is set up", async () => (await this.messages("alice"))[1]?.reactions, START_MS);
    await this.seesOnline("alice", "bob");
  }

  /** Reloads the page and waits for the new document. */
  async reload() {
    await this.run("window.isOld = true");
    await this.call("Page.reload");
    await until("the new page", () => this.run(`!window.isOld && !!document.querySelector(".pane")`).catch(() => false));
  }

  /** @param {string} selector */
  text(selector) {
    return this.run(`document.querySelector(${JSON.stringify(selector)})?.textContent ?? ""`);
  }

  /**
   * Returns the texts of all matching elements.
   * @param {string} selector
   * @returns {Promise<string[]>}
   */
  texts(selector) {
    return this.run(`[...document.querySelectorAll(${JSON.stringify(selector)})].map(({ textContent }) => textContent)`);
  }

  /**
   * Waits until `user` sees `other` as online (or offline) in the open conversation.
   * @param {string} user
   * @param {string} other
   */
  async seesOnline(user, other, online = true) {
    const expected = `${other} is ${online ? "online" : "offline"}.`;
    await until(`${user} sees that ${expected}`, async () => (await this.text(`${pane(user)} .members`)).toLowerCase().includes(expected));
  }

  /**
   * Waits until the page shows that `user` is connected to its owner node.
   * @param {string} user
   */
  async waitForOwner(user) {
    await until(`${user} is connected to its owner`, () => this.text(`${pane(user)} .here[data-home=true]`));
  }

  /** @param {string} user */
  async nodeOf(user) {
    return /^served by (n\d)/.exec(await this.text(`${pane(user)} .here`))?.[1];
  }

  /**
   * Types and sends a message in the user's open conversation.
   * @param {string} user
   * @param {string} text
   */
  async write(user, text) {
    await this.click(`${pane(user)} [name=text]`);
    await this.type(text);
    await this.press("Enter");
  }

  /**
   * Opens a conversation in each user's pane.
   * @param {string} room
   * @param {string[]} users
   */
  async openRoom(room, ...users) {
    for (const user of users) {
      const row = `${pane(user)} [data-room="${room}"] button`;
      await until(`${user} has ${room}`, () => this.text(row));
      await this.click(row);
      await until(`${user} is in ${room}`, () => this.text(`${pane(user)} [aria-busy=false]`));
      assert.ok(await this.text(`${pane(user)} [data-open="${room}"]`));
    }
  }

  /**
   * Returns each room in a user's list with its unread count.
   * @param {string} user
   * @returns {Promise<[string, number][]>}
   */
  badges(user) {
    return this.run(`[...document.querySelectorAll("${pane(user)} [data-room]")]
      .map((row) => [row.dataset.room, Number(row.querySelector(".unread:not([hidden]) b")?.textContent ?? 0)])`);
  }

  /**
   * Returns the messages of a user's open conversation.
   * @param {string} user
   * @returns {Promise<{
   *   from: string, state: string, text: string, note: string, receipt: string, reactions: string,
   * }[]>}
   */
  messages(user) {
    return this.run(`[...document.querySelectorAll("${pane(user)} .bubble")].map((bubble) => ({
      ...bubble.dataset,
      ...Object.fromEntries(["text", "note", "receipt", "reactions"].map((name) => [name, bubble.querySelector("." + name).textContent])),
    }))`);
  }

  /**
   * Waits until the user's last message matches `fields`, and returns it.
   * @param {string} user
   * @param {object} fields
   */
  last(user, fields) {
    return until(`the last message of ${user} has ${JSON.stringify(fields)}`, async () => {
      const last = (await this.messages(user)).at(-1);
      return last && Object.entries(fields).every(([name, value]) => last[name] === value) && last;
    });
  }

  /**
   * Waits for a message and returns the note below it.
   * @param {string} user
   * @param {string} text
   */
  noteOf(user, text) {
    return until(`${user} has “${text}”`, async () => (await this.messages(user)).find((it) => it.text === text)?.note);
  }

  /**
   * Waits until the user's connection status line matches `event`.
   * @param {string} user
   * @param {RegExp} event
   */
  async waitForEvent(user, event) {
    await until(`${user} sees ${event}`, async () => event.test(await this.text(`${pane(user)} .event`)));
  }

  /**
   * @param {string} id
   * @param {"stop" | "kill" | "start"} command
   */
  command(id, command) {
    return this.click(`${card(id)} [data-command=${command}]`);
  }

  /**
   * Waits until a node is in `state`, and returns its ring share in percent.
   * @param {string} id
   * @param {string} state
   */
  async waitForState(id, state) {
    await until(`${id} is ${state}`, async () => (await this.text(`${card(id)} .badge`)) === state);
    const share = await this.text(`${card(id)} .node-share`);
    return parseFloat(share);
  }

  /** Waits until no node is under-replicated. */
  async waitForReplication() {
    const areInSync = async () => (await this.texts(".node-replicas")).every((text) => ["in sync", "–"].includes(text));
    await until("all replicas are in sync", areInSync);
  }

  /** @returns {Promise<Record<string, number>>} */
  async counts() {
    const names = ["sent", "received", "pending", "rejected", "lost", "duplicated", "reordered"];
    return Object.fromEntries(await Promise.all(names.map(async (name) => [name, Number(await this.text(`#count-${name}`))])));
  }

  /**
   * Waits until `count` more messages have been received.
   * @param {number} count
   */
  async waitForTraffic(count) {
    const { received } = await this.counts();
    await until(`${count} more messages`, async () => (await this.counts()).received >= received + count);
  }

  async stop() {
    await super.stop();
    if (!this.#child || (this.#child.exitCode ?? this.#child.signalCode) !== null) return;
    const exited = new Promise((resolve) => this.#child.once("exit", resolve));
    this.#child.kill("SIGTERM");
    try {
      await within("the demo exits", exited);
    } finally {
      this.#child.kill("SIGKILL");
    }
  }
}
