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

/**
 * What the entries say about the messages that are unread for a member. Both are offsets.
 * - `newsAt`: a message that is certainly unread until the member reads it
 * - `doubtAt`: up to here there may be others
 * @typedef {{newsAt: number, doubtAt: number}} Unread
 */

/**
 * The first members of a room. It hears only the frames of that room, and losses without a room.
 *
 * A member's own message moves its read position if it is not silent and the member has nothing unread. There is no
 * event for that. The view decides this from the entries that it has seen, and otherwise asks the node.
 */
export class Readers extends View {
  /** @type {readonly import("../../index.d.ts").Member[]} */
  members = [];
  count = 0;
  /** By user. @type {Map<string, Unread>} */
  #unread = new Map();
  /** The offset of the last message or `changed` that has come. */
  #top = 0;
  /** The offset of the last message that was taken not to move its sender's position. */
  #stayedAt = 0;
  #room;

  /** @param {Host} host @param {string} room */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  /** Forgets all members. */
  clear() {
    this.members = [];
    this.count = 0;
    this.version += 1;
  }

  /** @param {Pick<import("../../storage.d.ts").SavedChat, "members" | "memberCount">} saved */
  restore({ members, memberCount }) {
    if (this.count) return;
    this.members = members;
    this.count = memberCount;
    this.version += 1;
  }

  /** @returns {Job} */
  *load() {
    this.#stayedAt = 0;
    ({ members: this.members, count: this.count } = yield { type: "members", room: this.#room, limit: MEMBERS_MAX });
    if (!this.isLive) this.#top = 0;
    this.#unread = new Map([...this.#unread].filter(([user]) => this.isLive && this.#find(user)));
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, from } = frame;
    const position = positionOf(frame);
    if (isLoss(frame)) return this.lose();
    if (type === "member") return this.invalidate();
    if (!position) return;
    if (type === "read") return this.#move(user, position);
    if (type === "message" && !frame.silent) this.#sent(from, position);
    if (type === "message" || type === "changed") this.#track(frame);
  }

  /** @param {string} user */
  #find(user) {
    return this.members.find((member) => member.user === user);
  }

  /** Handles a message that a member may have sent. @param {string} user @param {Position} position */
  #sent(user, position) {
    const read = this.#find(user)?.read.offset ?? Infinity;
    if (read >= position.offset) return;
    // A read can overtake the message that it has followed, and a backend's removal of messages has no event.
    this.verify();
    // A message that is applied again, after a load, comes too late for what is tracked.
    const { newsAt = 0, doubtAt = Infinity } = (position.offset > this.#top && this.#unread.get(user)) || {};
    if (newsAt > read) this.#stayedAt = position.offset;
    else if (doubtAt <= read) this.#move(user, position);
    else if (this.count <= MEMBERS_MAX) this.invalidate();
  }

  /** @param {Frame} entry a message or a `changed` */
  #track(entry) {
    const { offset, message } = entry;
    const { from, state, silent } = message ?? entry;
    if (offset <= this.#top) return;
    this.#top = offset;
    // A session that reads slowly gets messages as they are now. So one that counted as unread may still have been open.
    if (message?.offset < this.#stayedAt && !state) this.invalidate();
    for (const { user } of this.members) {
      const unread = this.#unread.get(user) ?? { newsAt: 0, doubtAt: offset };
      this.#unread.set(user, unread);
      if (user === from || silent || state === "open") continue;
      if (!message && !state) unread.newsAt = offset;
      else Object.assign(unread, { newsAt: 0, doubtAt: offset });
    }
  }

  /** @param {string} user @param {Position} read */
  #move(user, read) {
    const member = this.#find(user);
    // Offsets grow across epochs. After a loss they may not, but then the view is loaded again.
    if (!member || read.offset <= member.read.offset) return;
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
