// The public `Client` API: a thin layer that turns method calls into inputs to the state machine
// (machine.js). See index.d.ts for the documentation of each method.

import { RingpostError } from "./errors.js";
import { Events } from "./events.js";
import { settingsOf } from "./options.js";
import { positionOf } from "./position.js";
import { createShell } from "./shell.js";

/** @typedef {import("../index.d.ts").Client} Api */

/**
 * Creates a client that stays connected until it is closed or permanently rejected.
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
  #isClosing = false;
  /** The rooms that have a `read` request in flight. */
  #reads = new Map();
  ready;

  /** @param {import("../index.d.ts").Options} options */
  constructor(options) {
    this.#settings = settingsOf(options);
    this.#events = new Events((item) => this.#run((machine) => machine.onConsumed(item)));
    this.ready = /** @type {Promise<void>} */ (
      new Promise((resolve, reject) => {
        this.on("state", (next) => {
          const { state, error } = (this.#state = next);
          if (state === "connected") resolve();
          if (state === "closed") {
            reject(error ?? new RingpostError("closed", "the client was closed"));
          }
        });
      })
    );
    // Avoid an unhandled rejection in applications that never await `ready`.
    this.ready.catch(() => {});
    this.#closed = /** @type {Promise<void>} */ (
      new Promise((resolve) => this.on("closed", () => resolve()))
    );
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

  get session() {
    return this.#state.session;
  }

  get user() {
    return this.#shell.machine.user();
  }

  get position() {
    return this.#shell.machine.position();
  }

  get stats() {
    return this.#shell.machine.stats();
  }

  /** @type {Api["roomPosition"]} */
  roomPosition(room) {
    return this.#shell.machine.roomPosition(room);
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
  async send(
    to,
    body,
    { qos = 1, id, retry = true, notify, echo, open, timeoutS, mentions, silent } = {},
  ) {
    if (body === undefined) throw new RingpostError("bad_request", "no body");
    if (qos !== 0 && qos !== 1) throw new RingpostError("bad_request", "`qos` must be 0 or 1");
    const isStored = qos === 1 && to !== "everyone";
    const message = {
      type: "send",
      to,
      body,
      qos: isStored ? 1 : 0,
      notify,
      echo,
      open,
      timeout_s: timeoutS,
      mentions,
      silent,
    };
    const noEchoRoom = echo === false ? Object(to).room : undefined;
    const retryable = isStored && retry;
    return this.#run((machine) => machine.request(message, { id, retry, retryable, noEchoRoom }));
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
    // Models send null deltas, and a rejected append would block the later ones.
    text ??= parts || done ? undefined : "";
    return this.#request({ type: "append", to, target, parts, text, done }, id, retry);
  }

  /** @type {Api["cancel"]} */
  async cancel(to, target, { id, retry, author } = {}) {
    return this.#request({ type: "cancel", to, target, author }, id, retry);
  }

  /** @type {Api["react"]} */
  async react(to, target, name, { id, retry, author, on, firstSentAt } = {}) {
    const request = { type: "react", to, author, target, name, on };
    return this.#run((machine) => machine.request(request, { id, retry, firstSentAt }));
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
    const active = this.#reads.get(room);
    if (!active) return this.#read(room, { epoch, offset });
    // Positions of different epochs are not comparable.
    if (active.epoch !== epoch) return this.#request({ type: "read", room, epoch, offset });
    // A position covers all earlier ones, so only the newest follows the request in flight.
    if (offset > active.offset) active.offset = offset;
    active.next ??= new Promise((resolve) => {
      active.sendNext = () => resolve(this.#read(room, active));
    });
    try {
      return await active.next;
    } catch (error) {
      // Another caller's invalid position must not fail this one.
      if (offset === active.offset) throw error;
      return this.#request({ type: "read", room, epoch, offset });
    }
  }

  /**
   * @param {string} room
   * @param {import("../index.d.ts").Position} position
   */
  async #read(room, { epoch, offset }) {
    /** @type {{epoch: string, offset: number, sendNext?: () => void}} */
    const active = { epoch, offset };
    this.#reads.set(room, active);
    try {
      return await this.#request({ type: "read", room, epoch, offset });
    } finally {
      if (this.#reads.get(room) === active && this.#reads.delete(room)) active.sendNext?.();
    }
  }

  /** @type {Api["join"]} */
  async join(room, { since } = {}) {
    return this.#run((machine) => machine.join(room, since));
  }

  /** @type {Api["leave"]} */
  async leave(room) {
    return this.#run((machine) => machine.leave(room));
  }

  /** @param {any} target */
  async presence(target) {
    return this.#presence(target);
  }

  /**
   * @param {string} stream
   * @param {Record<string, any>} [page]
   */
  async history(stream, { around, ...page } = {}) {
    // Callers may pass an entire message as `around`, which could exceed the request size limit.
    return this.#request({
      type: "history",
      stream,
      ...page,
      around: around && { from: around.from, id: around.id },
    });
  }

  /** @type {Api["call"]} */
  async call(method, body = null) {
    const call = { type: "call", method, body };
    return (await this.#run((machine) => machine.request(call, { retryable: false }))).body;
  }

  /** @param {any} target */
  async subscribe(target) {
    return this.#presence(target, true);
  }

  /** @type {Api["unsubscribe"]} */
  async unsubscribe(target) {
    await this.#presence(target, false);
  }

  /** @type {Api["auth"]} */
  async auth(token) {
    const settings = this.#settings;
    const previous = settings.token;
    if (typeof previous !== "function") settings.token = token;
    try {
      return await this.#run((machine) => machine.auth(token));
    } catch (error) {
      // Keep the previous token for the next connection.
      if (/** @type {any} */ (error).code === "not_allowed" && settings.token === token) {
        settings.token = previous;
      }
      throw error;
    }
  }

  /**
   * Only inbox messages need an ack, so room messages are ignored.
   * @param {any} target
   */
  ack({ stream = "inbox", ...fields }) {
    const position = positionOf(fields);
    if (position && stream === "inbox") this.#run((machine) => machine.ack(position));
  }

  close() {
    if (!this.#isClosing) {
      this.#isClosing = true;
      this.#events.emit("closing", {});
    }
    for (const active of [...this.#reads.values()]) active.sendNext?.();
    this.#run((machine) => machine.close());
    return this.#closed;
  }

  /**
   * Sends a request, which by default is retried after a reconnect.
   * @param {{type: string, [field: string]: any}} request
   * @param {string} [id]
   * @param {boolean} [retry]
   */
  #request(request, id, retry) {
    return this.#run((machine) => machine.request(request, { id, retry }));
  }

  /**
   * @param {any} target
   * @param {boolean} [subscribe]
   */
  #presence(target, subscribe) {
    return this.#run((machine) =>
      machine.presence(Array.isArray(target) ? { users: target } : target, subscribe),
    );
  }

  /**
   * @template T
   * @param {(machine: import("./machine.js").Machine) => T} action
   */
  #run(action) {
    return this.#shell.run(() => action(this.#shell.machine));
  }
}
