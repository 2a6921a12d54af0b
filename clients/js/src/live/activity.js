// Ephemeral activity in a conversation: who is online and who is typing.

import { isLoss } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Host} Host */

/**
 * Interval between typing signals. Receivers time out after twice this long, to allow for delays.
 */
const SIGNAL_MS = 3_000;
/** Maximum number of users shown as typing. Any others are ignored. */
const TYPING_USERS_MAX = 32;

/**
 * Tracks which members are online. Receives its room's frames, connection-wide loss reports, and
 * all presence changes.
 */
export class Presence extends View {
  /**
   * Whether each member is online.
   * @type {Map<string, boolean>}
   */
  #members = new Map();
  #room;

  /**
   * @param {Host} host
   * @param {string} room
   */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  all() {
    return this.isLive
      ? [...this.#members.keys()].filter((user) => this.#members.get(user)).sort()
      : [];
  }

  clear() {
    this.#members.clear();
    this.version += 1;
  }

  /** @returns {import("./view.js").Job} */
  *load() {
    this.#members = new Map(Object.entries(yield { type: "subscribe", room: this.#room }));
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, online } = frame;
    // A subscription only covers the users who were members when it was made.
    if (type === "member" || isLoss(frame)) return this.invalidate();
    if (type !== "presence_change" || this.#members.get(user) !== !online) return;
    this.#members.set(user, online);
    this.version += 1;
  }
}

/**
 * Tracks who is typing. A typing signal is a `qos: 0` room message with the body `{"typing":true}`
 * or `{"typing":false}`.
 */
export class Typing {
  /**
   * When each user's indicator expires.
   * @type {Map<string, number>}
   */
  #expiresAt = new Map();
  /** When this user last signaled that they are typing. */
  #signaledAt = -Infinity;
  #host;
  #room;
  version = 0;

  /**
   * @param {Host} host
   * @param {string} room
   */
  constructor(host, room) {
    this.#host = host;
    this.#room = room;
  }

  all() {
    return [...this.#expiresAt.keys()];
  }

  /**
   * Sends a typing signal, unless it would be redundant.
   * @param {boolean} typing
   */
  signal(typing) {
    const now = this.#host.now();
    if (typing ? now < this.#signaledAt + SIGNAL_MS : now > this.#signaledAt + 2 * SIGNAL_MS) {
      return;
    }
    this.#signaledAt = typing ? now : -Infinity;
    this.#host.request(
      {
        type: "send",
        to: { room: this.#room },
        body: { typing },
        options: { qos: 0, echo: false },
      },
      () => {},
    );
  }

  /** Records that the user sent a message, which implicitly ends the typing signal. */
  sent() {
    this.#signaledAt = -Infinity;
  }

  /** @param {Frame} frame */
  onFrame({ type, from, epoch, body }) {
    if (type !== "message" || from === this.#host.user()) return;
    const typing = epoch === undefined && body?.typing;
    const { size } = this.#expiresAt;
    if (typing === false) {
      this.#expiresAt.delete(from);
    } else if (typing === true && (size < TYPING_USERS_MAX || this.#expiresAt.has(from))) {
      this.#expiresAt.set(from, this.#host.now() + 2 * SIGNAL_MS);
    }
    if (size !== this.#expiresAt.size) this.version += 1;
  }

  deadline() {
    return Math.min(...this.#expiresAt.values());
  }

  /**
   * Removes the indicators that have expired by `now`.
   * @param {number} now
   */
  expire(now) {
    for (const [user, expiresAt] of this.#expiresAt) {
      if (expiresAt > now) continue;
      this.#expiresAt.delete(user);
      this.version += 1;
    }
  }
}
