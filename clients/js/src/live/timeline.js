// The latest messages of one conversation, as they are now.

import { isReached, positionOf } from "../position.js";
import { untyped } from "../wire.js";
import { changed, isEntry, isLoss, keyOf, targetOf } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").History} History */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("../../index.d.ts").StoredMessage} StoredMessage */
/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Job} Job */
/** A message with all its changes up to the offset `asOf`. @typedef {{message: StoredMessage, asOf: number}} Line */

/** The longest page that nodes allow. */
const PAGE_MAX = 1000;

/** @param {History} page @returns {Line[]} */
const linesOf = ({ messages, top }) => messages.map((message) => ({ message: untyped(message), asOf: top.offset }));

/** It hears only the frames of its room, and losses without a room. */
export class Timeline extends View {
  /** By key, the oldest first. @type {Map<string, Line>} */
  #lines = new Map();
  /** All messages and changes up to here have come. @type {Position | undefined} */
  top;
  #stream;
  #pageSize;
  #messagesMax;
  hasOlder = false;
  wantsOlder = false;

  /**
   * @param {import("./view.js").Host} host @param {string} room
   * @param {{pageSize: number, messagesMax: number}} options
   */
  constructor(host, room, { pageSize, messagesMax }) {
    super(host);
    this.#stream = `room:${room}`;
    this.#pageSize = pageSize;
    this.#messagesMax = messagesMax;
  }

  get isLoaded() {
    return !!this.top;
  }

  /** Returns the messages, the oldest first. */
  all() {
    return [...this.#lines.values()].map(({ message }) => message);
  }

  /** Forgets all messages. */
  clear() {
    this.#lines.clear();
    this.top = undefined;
    this.hasOlder = this.wantsOlder = false;
    this.version += 1;
  }

  /** Asks for one more page of older messages. */
  loadOlder() {
    this.wantsOlder = this.hasOlder;
    this.version += 1;
  }

  /** Loads the latest messages, back to the oldest one that is shown, so that a reader keeps its place. @returns {Job} */
  *load() {
    const [shown] = this.#lines.values();
    const count = this.#lines.size;
    const limit = Math.min(Math.max(count, this.#pageSize), PAGE_MAX);
    /** @type {History} */
    let page = yield { type: "history", stream: this.#stream, limit };
    const { top } = page;
    let lines = linesOf(page);
    const lacks = () => lines.length < count || (shown && lines[0].message.ts > shown.message.ts);
    while (page.more && lines.length && lines.length < this.#messagesMax && lacks()) {
      const older = yield* this.#before(lines[0], top);
      // The first page is right by itself.
      if (!older) break;
      lines = [...linesOf((page = older)), ...lines];
    }
    this.top = top;
    this.#set(lines, page);
  }

  extension() {
    return this.wantsOlder ? this.#loadOlder() : undefined;
  }

  /** @returns {Job} */
  *#loadOlder() {
    const [first] = this.#lines.values();
    const page = first && (yield* this.#before(first, /** @type {Position} */ (this.top)));
    if (!page) return this.invalidate();
    this.#messagesMax += page.messages.length;
    this.wantsOlder = false;
    this.#set([...linesOf(page), ...this.#lines.values()], page);
  }

  /**
   * Asks for the page before a message. Returns nothing, and has the view loaded again, if the page is of another epoch.
   * @param {Line} line @param {Position} top
   * @returns {Generator<Frame, History | undefined, History>}
   */
  *#before({ message }, top) {
    const page = yield { type: "history", stream: this.#stream, limit: this.#pageSize, before: positionOf(message) };
    if (page.recovered !== false && page.top.epoch === top.epoch) return page;
    this.invalidate();
  }

  /** @param {Line[]} lines @param {History} oldest the page of the first line */
  #set(lines, { more }) {
    this.#lines = new Map(lines.map((line) => [keyOf(line.message), line]));
    this.hasOlder = more;
    this.wantsOlder &&= more;
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, epoch, offset } = frame;
    if (isLoss(frame)) return this.lose();
    if (!isEntry(frame)) return;
    if (epoch !== this.top?.epoch) return this.lose();
    if (type === "message") return this.#add(untyped(frame));
    if (!isReached(this.top, frame)) this.top = positionOf(frame);
    const line = this.#lines.get(targetOf(frame));
    if (!line || offset <= line.asOf) return;
    Object.assign(line, { message: changed(line.message, frame), asOf: offset });
    this.version += 1;
  }

  /** @param {StoredMessage} message */
  #add(message) {
    if (isReached(this.top, message)) return;
    this.top = positionOf(message);
    this.#lines.delete(keyOf(message));
    this.#lines.set(keyOf(message), { message, asOf: message.offset });
    this.version += 1;
    // A page of older messages that is on its way has to fit to the first line.
    if (this.isLoading) return;
    for (const key of this.#lines.keys()) {
      if (this.#lines.size <= this.#messagesMax) break;
      this.hasOlder = this.#lines.delete(key);
    }
  }
}
