// A contiguous window of a conversation's messages, with all changes applied. It normally ends at
// the latest message, but a jump can move it back in history.

import { hasReached, positionOf } from "../position.js";
import {
  applyChange,
  isEntry,
  isLoss,
  keyOf,
  REACTION_USERS_MAX,
  targetOf,
  toSnapshot,
} from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").History} History */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("../../index.d.ts").MessageRef} MessageRef */
/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Job} Job */
/**
 * A message with all changes applied up to offset `asOf`.
 * @typedef {{key: string, message: SentMessage, asOf: number}} Line
 */

/** The largest page size that nodes allow. */
const PAGE_MAX = 1000;

/** Receives only its room's frames and connection-wide loss reports. */
export class Timeline extends View {
  /**
   * Messages by key, oldest first.
   * @type {Map<string, Line>}
   */
  #lines = new Map();
  /**
   * All entries up to this position have been received.
   * @type {Position | undefined}
   */
  top;
  #stream;
  #pageSize;
  #messagesMax;
  hasOlder = false;
  wantsOlder = false;
  hasNewer = false;
  wantsNewer = false;
  /**
   * The jump for the next load to perform: to a specific message, or to the latest ones.
   * @type {{to?: MessageRef, done: (isShown: boolean) => void} | undefined}
   */
  #jump;

  /**
   * @param {import("./view.js").Host} host
   * @param {string} room
   * @param {{pageSize: number, messagesMax: number}} options
   */
  constructor(host, room, { pageSize, messagesMax }) {
    super(host);
    this.#stream = `room:${room}`;
    this.#pageSize = Math.min(pageSize, PAGE_MAX);
    this.#messagesMax = messagesMax;
  }

  /** @param {MessageRef} message */
  get(message) {
    return this.#lines.get(keyOf(message))?.message;
  }

  /** Returns the messages, oldest first. */
  all() {
    return [...this.#lines.values()].map(({ message }) => message);
  }

  clear() {
    this.#lines.clear();
    this.top = undefined;
    this.isLoaded = this.hasOlder = this.wantsOlder = this.hasNewer = this.wantsNewer = false;
    this.version += 1;
  }

  /**
   * Shows messages from storage until the first load completes.
   * @param {import("../../storage.d.ts").SavedChat} saved
   */
  restore({ messages, hasOlder }) {
    this.#set(
      messages.map((message) => ({ key: keyOf(message), message, asOf: 0 })),
      hasOlder,
    );
    this.isLoaded = true;
    this.version += 1;
  }

  /** Requests one more page of older messages. */
  loadOlder() {
    // A subscriber may call this on every snapshot. Bumping the version unconditionally would cause
    // an infinite loop.
    if (this.wantsOlder !== this.hasOlder) this.version += 1;
    this.wantsOlder = this.hasOlder;
  }

  /** Requests one more page of newer messages. */
  loadNewer() {
    if (this.wantsNewer !== this.hasNewer) this.version += 1;
    this.wantsNewer = this.hasNewer;
  }

  /**
   * Jumps to a message, or to the latest messages if `to` is undefined.
   * @param {MessageRef | undefined} to
   * @param {(isShown: boolean) => void} done
   */
  jumpTo(to, done) {
    // A failed chat receives no new messages, so a jump must reload it.
    const isShown = this.top && this.error?.retry !== false && (to ? this.get(to) : !this.hasNewer);
    const wasJumping = this.#jump;
    this.endJump(false);
    // Otherwise the error from an earlier load would immediately fail this jump.
    if (!isShown) this.error = undefined;
    if (isShown) done(true);
    else this.#jump = { to, done };
    // Restart, because any load in flight targets a different position.
    if (!isShown || wasJumping) this.start();
  }

  /** @param {boolean} isShown */
  endJump(isShown) {
    this.#jump?.done(isShown);
    this.#jump = undefined;
  }

  /**
   * Performs the pending jump, if any. Otherwise reloads the visible messages and any newer ones,
   * so that the user keeps their scroll position.
   * @returns {Job}
   */
  *load() {
    const to = this.#jump?.to;
    /** @type {History | undefined} */
    let page = to && (yield this.#around(to));
    if (to && !page) this.endJump(false);
    // Messages restored from storage may be weeks old, so their position is not worth keeping.
    const shown = this.#jump || !this.top ? [] : this.all();
    const last = this.hasNewer && shown.at(-1);
    if (last) page = yield this.#around(last);
    const limit = Math.min(Math.max(shown.length, this.#pageSize), PAGE_MAX);
    page ??= /** @type {History} */ (yield { type: "history", stream: this.#stream, limit });
    const { top, newer } = page;
    let lines = this.#linesOf(page);
    // A page also ends at a size limit, so large messages take several.
    const wanted = Math.max(shown.length, to ? 0 : this.#pageSize);
    const needsMore = () => lines.length < wanted || lines[0].message.ts > shown[0]?.ts;
    while (page.more && lines.length && lines.length < this.#messagesMax && needsMore()) {
      const older = yield* this.#before(lines[0], top);
      // The pages loaded so far are still valid on their own.
      if (!older) break;
      lines = [...this.#linesOf((page = older)), ...lines];
    }
    this.top = top;
    this.#set(lines, page.more, !!newer);
    this.endJump(true);
  }

  hasMoreToLoad() {
    return this.wantsOlder || this.wantsNewer;
  }

  extension() {
    return this.wantsOlder ? this.#loadOlder() : this.wantsNewer ? this.#loadNewer() : undefined;
  }

  /** @returns {Job} */
  *#loadOlder() {
    const [first] = this.#lines.values();
    const page = first && (yield* this.#before(first, /** @type {Position} */ (this.top)));
    if (!page) return this.invalidate();
    this.#messagesMax += page.messages.length;
    this.wantsOlder = false;
    this.#set([...this.#linesOf(page), ...this.#lines.values()], page.more);
  }

  /** @returns {Job} */
  *#loadNewer() {
    const last = /** @type {SentMessage} */ (this.all().at(-1));
    /** @type {History | undefined} */
    const page = yield this.#around(last, 2 * this.#pageSize + 1);
    if (!page || page.top.epoch !== this.top?.epoch) return this.markOutOfSync();
    const later = this.#linesOf(page).filter(({ message }) => message.offset > last.offset);
    // Messages that arrived after the page was generated were skipped. Resetting `top` lets the
    // replay of logged frames add them.
    this.top = page.top;
    this.wantsNewer = false;
    this.#set([...this.#lines.values(), ...later], this.hasOlder, !!page.newer);
    this.#trim();
  }

  /**
   * Builds the request for the page around a message.
   * @param {MessageRef} message
   */
  #around({ from, id }, limit = this.#pageSize) {
    return {
      type: "history",
      stream: this.#stream,
      limit: Math.min(limit, PAGE_MAX),
      around: { from, id },
    };
  }

  /**
   * Fetches the page before a message. If the page belongs to another epoch, schedules a reload and
   * returns `undefined`.
   * @param {Line} line
   * @param {Position} top
   * @returns {Generator<Frame, History | undefined, History>}
   */
  *#before({ message }, top) {
    const page = yield {
      type: "history",
      stream: this.#stream,
      limit: this.#pageSize,
      before: positionOf(message),
    };
    if (page.recovered !== false && page.top.epoch === top.epoch) return page;
    this.invalidate();
  }

  /**
   * @param {History} page
   * @returns {Line[]}
   */
  #linesOf({ messages, top }) {
    return messages.map((message) => ({
      key: keyOf(message),
      message: toSnapshot(message, this.host.user()),
      asOf: top.offset,
    }));
  }

  /**
   * @param {Line[]} lines
   * @param {boolean} hasOlder
   */
  #set(lines, hasOlder, hasNewer = this.hasNewer) {
    this.#lines = new Map(lines.map((line) => [line.key, line]));
    this.hasOlder = hasOlder;
    this.hasNewer = hasNewer;
    this.wantsOlder &&= hasOlder;
    this.wantsNewer &&= hasNewer;
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, epoch, offset } = frame;
    if (isLoss(frame)) return this.markOutOfSync();
    if (!isEntry(frame)) return;
    if (epoch !== this.top?.epoch) return this.markOutOfSync();
    if (type === "message") return this.#add(toSnapshot(frame, this.host.user()));
    if (!hasReached(this.top, frame)) this.top = positionOf(frame);
    const line = this.#lines.get(targetOf(frame));
    if (!line || offset <= line.asOf) return;
    Object.assign(line, {
      message: applyChange(line.message, frame, this.host.user()),
      asOf: offset,
    });
    // A `changed` lists only the first users of each reaction, so it may hide that the user removed
    // their reaction on another device.
    if (
      frame.message &&
      Object.values(line.message.reactions ?? {}).some(
        ({ users }) => users.length > REACTION_USERS_MAX,
      )
    ) {
      this.verify();
    }
    this.version += 1;
  }

  /** @param {SentMessage} message */
  #add(message) {
    if (hasReached(this.top, message)) return;
    this.top = positionOf(message);
    if (this.hasNewer) return;
    const key = keyOf(message);
    this.#lines.delete(key);
    this.#lines.set(key, { key, message, asOf: message.offset });
    this.version += 1;
    // Do not trim during a load, because a page of older messages must line up with the first
    // message.
    if (!this.isLoading) this.#trim();
  }

  #trim() {
    for (const key of this.#lines.keys()) {
      if (this.#lines.size <= this.#messagesMax) break;
      this.#lines.delete(key);
      this.hasOlder = true;
    }
  }
}
