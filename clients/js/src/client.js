// The API for programs.

import { RingpostError } from "./errors.js";
import { Events } from "./events.js";
import { settingsOf } from "./options.js";
import { positionOf } from "./position.js";
import { createShell } from "./shell.js";

/** @typedef {import("../index.d.ts").Client} Api */

/**
 * Creates a client, which stays connected until it is closed or finally refused.
 * @type {typeof import("../index.d.ts").connect}
 */
export const connect = (options) => new Client(options);

/** @implements {Api} */
class Client {
  #settings;
  #shell;
  #events;
  /** @type {import("../index.d.ts").State} */
  #state = { state: "connecting" };
  #closed;
  ready;

  /** @param {import("../index.d.ts").Options} options */
  constructor(options) {
    this.#settings = settingsOf(options);
    this.#events = new Events((item) => this.#do((machine) => machine.taken(item)));
    this.ready = /** @type {Promise<void>} */ (
      new Promise((resolve, reject) => {
        this.on("state", (now) => {
          const { state, error } = (this.#state = now);
          if (state === "connected") resolve();
          if (state === "closed") reject(error ?? new RingpostError("closed", "the client was closed"));
        });
      })
    );
    // Programs that do not use `ready` must not get an unhandled rejection.
    this.ready.catch(() => {});
    this.#closed = /** @type {Promise<void>} */ (new Promise((resolve) => this.on("closed", () => resolve())));
    this.#shell = createShell(this.#settings, this.#events);
  }

  get state() {
    return this.#state.state;
  }

  get error() {
    return this.#state.error;
  }

  get url() {
    return this.#settings.url;
  }

  get node() {
    return this.#state.node;
  }

  get user() {
    return this.#shell.machine.user();
  }

  get position() {
    return this.#shell.machine.handed();
  }

  get stats() {
    return this.#shell.machine.stats();
  }

  /** @type {Api["roomPosition"]} */
  roomPosition(room) {
    return this.#shell.machine.roomHanded(room);
  }

  /** @type {Api["on"]} */
  on(name, listener) {
    return this.#events.on(name, listener);
  }

  /** @type {Api["events"]} */
  events(name) {
    return this.#events.iterate(name);
  }

  messages() {
    return this.events("message");
  }

  [Symbol.asyncIterator]() {
    return this.messages();
  }

  /** @type {Api["send"]} */
  async send(to, body, { qos = 1, id, retry = true, notify, echo, open, timeoutS, mentions, silent } = {}) {
    if (body === undefined) throw new RingpostError("bad_request", "no body");
    if (qos !== 0 && qos !== 1) throw new RingpostError("bad_request", "`qos` must be 0 or 1");
    const isStored = qos === 1 && to !== "everyone";
    const message = { type: "send", to, body, qos: +isStored, notify, echo, open, timeout_s: timeoutS, mentions, silent };
    const unechoedIn = echo === false ? Object(to).room : undefined;
    const repeatable = isStored && retry;
    return this.#do((machine) => machine.request(message, { id, retry, repeatable, unechoedIn }));
  }

  /** @type {Api["edit"]} */
  async edit(to, target, body, { id, retry, mentions } = {}) {
    if (body === undefined) throw new RingpostError("bad_request", "no body");
    return this.#request({ type: "edit", to, target, body, mentions }, id, retry);
  }

  /** @type {Api["delete"]} */
  async delete(to, target, { id, retry } = {}) {
    return this.#request({ type: "delete", to, target }, id, retry);
  }

  /** @type {Api["append"]} */
  async append(to, target, text, { id, retry, parts, done } = {}) {
    return this.#request({ type: "append", to, target, parts, text, done }, id, retry);
  }

  /** @type {Api["cancel"]} */
  async cancel(to, target, { id, retry, author } = {}) {
    return this.#request({ type: "cancel", to, target, author }, id, retry);
  }

  /** @type {Api["react"]} */
  async react(to, target, name, { id, retry, author, on, firstSentAt } = {}) {
    const request = { type: "react", to, author, target, name, on };
    return this.#do((machine) => machine.request(request, { id, retry, firstSentAt }));
  }

  /** @type {Api["prefs"]} */
  async prefs(room, { alerts, data }, { id, retry } = {}) {
    return this.#request({ type: "prefs", room, alerts, data }, id, retry);
  }

  /** @type {Api["rooms"]} */
  async rooms(page) {
    return this.#request({ type: "rooms", ...page });
  }

  /** @type {Api["members"]} */
  async members(room, page) {
    return this.#request({ type: "members", room, ...page });
  }

  /** @type {Api["read"]} */
  async read(room, { epoch, offset }) {
    return this.#request({ type: "read", room, epoch, offset });
  }

  /** @type {Api["join"]} */
  async join(room, { since } = {}) {
    return this.#do((machine) => machine.join(room, since));
  }

  /** @type {Api["leave"]} */
  async leave(room) {
    return this.#do((machine) => machine.leave(room));
  }

  /** @param {any} of */
  async presence(of) {
    return this.#presence(of);
  }

  /** @param {string} stream @param {Record<string, any>} [page] */
  async history(stream, { around, ...page } = {}) {
    // A program may pass the whole message, which can be larger than a request may be.
    return this.#request({ type: "history", stream, ...page, around: around && { from: around.from, id: around.id } });
  }

  /** @type {Api["call"]} */
  async call(method, body = null) {
    const call = { type: "call", method, body };
    return (await this.#do((machine) => machine.request(call, { repeatable: false }))).body;
  }

  /** @param {any} of */
  async subscribe(of) {
    return this.#presence(of, true);
  }

  /** @type {Api["unsubscribe"]} */
  async unsubscribe(of) {
    await this.#presence(of, false);
  }

  /** @type {Api["auth"]} */
  async auth(token) {
    const settings = this.#settings;
    const before = settings.token;
    if (typeof before !== "function") settings.token = token;
    try {
      return await this.#do((machine) => machine.auth(token));
    } catch (error) {
      // Keep the previous token for the next connection.
      if (/** @type {any} */ (error).code === "not_allowed" && settings.token === token) settings.token = before;
      throw error;
    }
  }

  /** Messages in rooms need no ack. @param {any} of */
  ack({ stream = "inbox", ...of }) {
    const position = positionOf(of);
    if (position && stream === "inbox") this.#do((machine) => machine.ack(position));
  }

  close() {
    this.#do((machine) => machine.close());
    return this.#closed;
  }

  /**
   * Sends a request, which by default is retried after a reconnect.
   * @param {{type: string, [field: string]: any}} request
   * @param {string} [id] @param {boolean} [retry]
   */
  #request(request, id, retry) {
    return this.#do((machine) => machine.request(request, { id, retry }));
  }

  /** @param {any} of @param {boolean} [subscribe] */
  #presence(of, subscribe) {
    return this.#do((machine) => machine.presence(Array.isArray(of) ? { users: of } : of, subscribe));
  }

  /** @template T @param {(machine: import("./machine.js").Machine) => T} what */
  #do(what) {
    return this.#shell.run(() => what(this.#shell.machine));
  }
}
