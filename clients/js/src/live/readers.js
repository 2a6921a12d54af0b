// The read positions in one conversation: those of its members, and the user's requests to move its own.

import { isReached, positionOf } from "../position.js";
import { isLoss } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Host} Host */
/** @typedef {import("./view.js").Job} Job */

/** Nodes report the reads of other members only in rooms of up to this many. */
const MEMBERS_MAX = 100;

/** The first members of a room. It hears only the frames of that room, and losses without a room. */
export class Readers extends View {
  /** @type {import("../../index.d.ts").Member[]} */
  members = [];
  count = 0;
  /** The offset of the last message that has come. */
  #last = 0;
  #room;

  /** @param {Host} host @param {string} room */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  /** Forgets all members. */
  clear() {
    this.members = [];
    this.count = this.#last = 0;
    this.version += 1;
  }

  /** @returns {Job} */
  *load() {
    ({ members: this.members, count: this.count } = yield { type: "members", room: this.#room, limit: MEMBERS_MAX });
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type } = frame;
    if (isLoss(frame) || type === "member") return this.invalidate();
    const read = positionOf(frame);
    const user = type === "message" ? frame.from : type === "read" && frame.user;
    const member = this.members.find((member) => member.user === user);
    if (type === "message" && read) {
      // A member's own message moves its read position without an event, if it has nothing unread. Only the node knows
      // that, but it is nearly always so if the member has read as far as anybody could.
      const end = Math.max(this.#last, ...this.members.map((other) => other.read.offset));
      this.#last = Math.max(this.#last, read.offset);
      if (member) this.verify();
      if (member && member.read.offset < end) return;
    }
    // Offsets grow across epochs. After a loss they may not, but then the view is loaded again.
    if (!read || !member || read.offset <= member.read.offset) return;
    this.members = this.members.map((other) => (other === member ? { ...member, read } : other));
    this.version += 1;
  }
}

/** Moves the user's read position. As a view it sends one request at a time, at a bounded rate, and repeats it. */
export class Marker extends View {
  #room;
  /** @type {Position | undefined} */
  #wanted;
  /** @type {Position | undefined} */
  #accepted;

  /** @param {Host} host @param {string} room */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  /** @param {Position} position */
  mark({ epoch, offset }) {
    if (isReached(this.#wanted, { epoch, offset })) return;
    this.#wanted = { epoch, offset };
    // The refusal was about another position.
    if (this.error?.retry === false) this.start();
  }

  /** Returns whether the node has not accepted the position yet. */
  get isPending() {
    return this.#wanted !== this.#accepted;
  }

  clear() {
    this.#wanted = this.#accepted = undefined;
  }

  /** @returns {Job} */
  *load() {
    const wanted = this.#wanted;
    if (this.isPending) yield { type: "read", room: this.#room, ...wanted };
    this.#accepted = wanted;
  }

  extension() {
    return this.isPending ? this.load() : undefined;
  }
}
