// Read positions in a conversation. `Readers` tracks the members' positions, and `ReadMarker`
// advances the user's own.

import { hasReached, positionOf } from "../position.js";
import { isLoss } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Host} Host */
/** @typedef {import("./view.js").Job} Job */

/** Nodes only report other members' reads in rooms of up to this size. */
const MEMBERS_MAX = 100;

/**
 * What the entries seen so far reveal about a member's unread messages. Both fields are offsets.
 * - `unreadAt`: a message that is definitely unread until the member reads it
 * - `uncertainUpTo`: there may be other unread messages up to this offset
 * @typedef {{unreadAt: number, uncertainUpTo: number}} Unread
 */

/**
 * The first `MEMBERS_MAX` members of a room, with their read positions. Receives only its room's
 * frames and connection-wide loss reports.
 *
 * Sending a non-silent message implicitly advances a member's read position if they have nothing
 * unread. No event reports this, so the view infers it from the entries that it has seen, and
 * reloads if it cannot tell.
 */
export class Readers extends View {
  /** @type {readonly import("../../index.d.ts").Member[]} */
  members = [];
  count = 0;
  /**
   * Unread state by user.
   * @type {Map<string, Unread>}
   */
  #unread = new Map();
  /** Offset of the last message or `changed` entry received. */
  #top = 0;
  /** Offset of the last message that was assumed not to advance its sender's read position. */
  #lastUnmovedAt = 0;
  #room;

  /**
   * @param {Host} host
   * @param {string} room
   */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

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
    this.#lastUnmovedAt = 0;
    ({ members: this.members, count: this.count } = yield {
      type: "members",
      room: this.#room,
      limit: MEMBERS_MAX,
    });
    if (!this.isLive) this.#top = 0;
    this.#unread = new Map([...this.#unread].filter(([user]) => this.isLive && this.#find(user)));
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, user, from } = frame;
    const position = positionOf(frame);
    if (isLoss(frame)) return this.markOutOfSync();
    if (type === "member") return this.invalidate();
    if (!position) return;
    if (type === "read") return this.#move(user, position);
    if (type === "message" && !frame.silent) this.#onSent(from, position);
    if (type === "message" || type === "changed") this.#track(frame);
  }

  /** @param {string} user */
  #find(user) {
    return this.members.find((member) => member.user === user);
  }

  /**
   * Advances the sender's read position if this message implies it.
   * @param {string} user
   * @param {Position} position
   */
  #onSent(user, position) {
    const read = this.#find(user)?.read.offset ?? Infinity;
    if (read >= position.offset) return;
    // Verify later, because a `read` event can overtake an earlier message, and no event reports a
    // backend removing messages.
    this.verify();
    // The tracked state does not apply to a message that is replayed after a load, because it
    // already reflects later entries.
    const { unreadAt = 0, uncertainUpTo = Infinity } =
      (position.offset > this.#top && this.#unread.get(user)) || {};
    if (unreadAt > read) this.#lastUnmovedAt = position.offset;
    else if (uncertainUpTo <= read) this.#move(user, position);
    else if (this.count <= MEMBERS_MAX) this.invalidate();
  }

  /** @param {Frame} entry a message or a `changed` */
  #track(entry) {
    const { offset, message } = entry;
    const { from, state, silent } = message ?? entry;
    if (offset <= this.#top) return;
    this.#top = offset;
    // A slow session receives messages in their current state, so one that we counted as unread may
    // still have been open at the time.
    if (message?.offset < this.#lastUnmovedAt && !state) this.invalidate();
    for (const { user } of this.members) {
      const unread = this.#unread.get(user) ?? { unreadAt: 0, uncertainUpTo: offset };
      this.#unread.set(user, unread);
      if (user === from || silent || state === "open") continue;
      if (!message && !state) unread.unreadAt = offset;
      else Object.assign(unread, { unreadAt: 0, uncertainUpTo: offset });
    }
  }

  /**
   * @param {string} user
   * @param {Position} read
   */
  #move(user, read) {
    const member = this.#find(user);
    // Offsets increase across epochs unless data was lost, in which case the view reloads anyway.
    if (!member || read.offset <= member.read.offset) return;
    this.members = this.members.map((other) => (other === member ? { ...member, read } : other));
    this.version += 1;
  }
}

/**
 * Advances the user's read position. Extending `View` provides rate limiting, retries, and a single
 * request in flight.
 */
export class ReadMarker extends View {
  #room;
  /** @type {Position | undefined} */
  #target;
  /** @type {Position | undefined} */
  #accepted;

  /**
   * @param {Host} host
   * @param {string} room
   */
  constructor(host, room) {
    super(host);
    this.#room = room;
  }

  /** @param {Position} position */
  mark({ epoch, offset }) {
    if (hasReached(this.#target, { epoch, offset })) return;
    this.#target = { epoch, offset };
    // The rejection applied to an earlier position, so try again with this one.
    if (this.error?.retry === false) this.start();
  }

  /** Forgets an accepted position, because revealing a member's history resets it on the node. */
  start() {
    if (!this.isPending) this.clear();
    super.start();
  }

  /** @param {Frame} frame */
  apply(frame) {
    if (isLoss(frame)) this.start();
  }

  /** Whether the node has yet to accept the latest position. */
  get isPending() {
    return this.#target !== this.#accepted;
  }

  /** Sends the latest position without waiting for its turn. */
  flush() {
    if (this.isPending) this.host.request(this.#request(), () => {});
  }

  #request() {
    return { type: "read", room: this.#room, ...this.#target };
  }

  clear() {
    this.#target = this.#accepted = undefined;
  }

  /** @returns {Job} */
  *load() {
    const target = this.#target;
    if (this.isPending) yield this.#request();
    this.#accepted = target;
  }

  extension() {
    return this.isPending ? this.load() : undefined;
  }
}
