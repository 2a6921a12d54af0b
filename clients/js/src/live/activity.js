// What the members of one conversation do at this moment: who is online, and who is typing. None of it is stored.

import { isLoss } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Host} Host */

/** A user who types says so again after this time. The others wait twice as long, because a signal can be late. */
const SIGNAL_MS = 3_000;
/** Further users who type at the same time are not shown. */
const TYPISTS_MAX = 32;

/** The members who are online. It hears the frames of its room, losses without a room, and all changes of presence. */
export class Presence extends View {
  /** Whether each member is online. @type {Map<string, boolean>} */
  #members = new Map();
  #room;

  /** @param {Host} host @param {string} room */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  all() {
    return this.isLive ? [...this.#members.keys()].filter((user) => this.#members.get(user)).sort() : [];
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
    // A subscription covers the members of its moment.
    if (type === "member" || isLoss(frame)) return this.invalidate();
    if (type !== "presence_change" || this.#members.get(user) !== !online) return;
    this.#members.set(user, online);
    this.version += 1;
  }
}

/** The users who are typing. The signal is a message to the room with qos 0 and the body `{"typing":true}` or `{"typing":false}`. */
export class Typing {
  /** Until when each is shown. @type {Map<string, number>} */
  #until = new Map();
  /** When the user has last said that it is typing. */
  #signalledAt = -Infinity;
  #host;
  #room;
  version = 0;

  /** @param {Host} host @param {string} room */
  constructor(host, room) {
    this.#host = host;
    this.#room = room;
  }

  all() {
    return [...this.#until.keys()];
  }

  /** Tells the others whether the user is typing, unless they know. @param {boolean} typing */
  signal(typing) {
    const now = this.#host.now();
    if (typing ? now < this.#signalledAt + SIGNAL_MS : now > this.#signalledAt + 2 * SIGNAL_MS) return;
    this.#signalledAt = typing ? now : -Infinity;
    this.#host.request({ type: "send", to: { room: this.#room }, body: { typing }, options: { qos: 0, echo: false } }, () => {});
  }

  /** Records that the user has sent a message, which ends its signal. */
  sent() {
    this.#signalledAt = -Infinity;
  }

  /** @param {Frame} frame */
  hear({ type, from, epoch, body }) {
    if (type !== "message" || from === this.#host.user()) return;
    const typing = epoch === undefined && body?.typing;
    const { size } = this.#until;
    if (typing === false) this.#until.delete(from);
    else if (typing === true && (size < TYPISTS_MAX || this.#until.has(from))) this.#until.set(from, this.#host.now() + 2 * SIGNAL_MS);
    this.version += +(size !== this.#until.size);
  }

  deadline() {
    return Math.min(...this.#until.values());
  }

  /** Forgets the users whose signal is too old at this time. @param {number} now */
  expire(now) {
    for (const [user, until] of this.#until) if (until <= now) this.version += +this.#until.delete(user);
  }
}
