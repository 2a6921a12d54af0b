// A run of messages of one conversation, as they are now: the latest ones, or after a jump, earlier ones.

import { isReached, positionOf } from "../position.js";
import { changed, isEntry, isLoss, keyOf, REACTED_MAX, shownTo, targetOf } from "./entries.js";
import { View } from "./view.js";

/** @typedef {import("../../index.d.ts").History} History */
/** @typedef {import("../../index.d.ts").Position} Position */
/** @typedef {import("../../index.d.ts").MessageRef} MessageRef */
/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("./view.js").Frame} Frame */
/** @typedef {import("./view.js").Job} Job */
/** A message with all its changes up to the offset `asOf`. @typedef {{message: SentMessage, asOf: number}} Line */

/** The longest page that nodes allow. */
const PAGE_MAX = 1000;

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
  hasNewer = false;
  wantsNewer = false;
  /** The jump that the next load makes: to a message, or to the latest ones. @type {{to?: MessageRef, done: (isShown: boolean) => void} | undefined} */
  #jump;

  /**
   * @param {import("./view.js").Host} host @param {string} room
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

  /** Returns the messages, the oldest first. */
  all() {
    return [...this.#lines.values()].map(({ message }) => message);
  }

  /** Forgets all messages. */
  clear() {
    this.#lines.clear();
    this.top = undefined;
    this.isLoaded = this.hasOlder = this.wantsOlder = this.hasNewer = this.wantsNewer = false;
    this.version += 1;
  }

  /** Shows saved messages until the first load. @param {import("../../storage.d.ts").SavedChat} saved */
  restore({ messages, hasOlder }) {
    this.#set(messages.map((message) => ({ message, asOf: 0 })), hasOlder);
    this.isLoaded = true;
    this.version += 1;
  }

  /** Asks for one more page of older messages. */
  loadOlder() {
    // A subscriber may call this for each snapshot. If each call made a new one, they would never end.
    this.version += +(this.wantsOlder !== this.hasOlder);
    this.wantsOlder = this.hasOlder;
  }

  /** Asks for one more page of newer messages. */
  loadNewer() {
    this.version += +(this.wantsNewer !== this.hasNewer);
    this.wantsNewer = this.hasNewer;
  }

  /** Shows a message, or the latest ones. @param {MessageRef | undefined} to @param {(isShown: boolean) => void} done */
  jumpTo(to, done) {
    // A chat that has failed gets no new messages, so the jump has to load it again.
    const isShown = this.top && this.error?.retry !== false && (to ? this.get(to) : !this.hasNewer);
    const wasJumping = this.#jump;
    this.endJump(false);
    // Otherwise the refusal of an earlier load would end this jump at once.
    if (!isShown) this.error = undefined;
    if (isShown) done(true);
    else this.#jump = { to, done };
    // A load that is on its way is for another place.
    if (!isShown || wasJumping) this.start();
  }

  /** @param {boolean} isShown */
  endJump(isShown) {
    this.#jump?.done(isShown);
    this.#jump = undefined;
  }

  /** Makes the jump. Otherwise it loads the messages that are shown, and those since, so that a reader keeps its place. @returns {Job} */
  *load() {
    const to = this.#jump?.to;
    /** @type {History | undefined} */
    let page = to && (yield this.#around(to));
    if (to && !page) this.endJump(false);
    // Messages from the storage may be weeks old, and are no place to keep.
    const shown = this.#jump || !this.top ? [] : this.all();
    const last = this.hasNewer && shown.at(-1);
    if (last) page = yield this.#around(last);
    const limit = Math.min(Math.max(shown.length, this.#pageSize), PAGE_MAX);
    page ??= /** @type {History} */ (yield { type: "history", stream: this.#stream, limit });
    const { top, newer } = page;
    let lines = this.#linesOf(page);
    const lacks = () => lines.length < shown.length || lines[0].message.ts > shown[0]?.ts;
    while (page.more && lines.length && lines.length < this.#messagesMax && lacks()) {
      const older = yield* this.#before(lines[0], top);
      // The first page is right by itself.
      if (!older) break;
      lines = [...this.#linesOf((page = older)), ...lines];
    }
    this.top = top;
    this.#set(lines, page.more, !!newer);
    this.endJump(true);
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
    if (!page || page.top.epoch !== this.top?.epoch) return this.lose();
    const later = this.#linesOf(page).filter(({ message }) => message.offset > last.offset);
    // Messages that have come since the page was made were passed over. They are applied again from here.
    this.top = page.top;
    this.wantsNewer = false;
    this.#set([...this.#lines.values(), ...later], this.hasOlder, !!page.newer);
    this.#trim();
  }

  /** Returns the request for the page around a message. @param {MessageRef} message */
  #around({ from, id }, limit = this.#pageSize) {
    return { type: "history", stream: this.#stream, limit: Math.min(limit, PAGE_MAX), around: { from, id } };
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

  /** @param {History} page @returns {Line[]} */
  #linesOf({ messages, top }) {
    return messages.map((message) => ({ message: shownTo(message, this.host.user()), asOf: top.offset }));
  }

  /** @param {Line[]} lines @param {boolean} hasOlder */
  #set(lines, hasOlder, hasNewer = this.hasNewer) {
    this.#lines = new Map(lines.map((line) => [keyOf(line.message), line]));
    this.hasOlder = hasOlder;
    this.hasNewer = hasNewer;
    this.wantsOlder &&= hasOlder;
    this.wantsNewer &&= hasNewer;
  }

  /** @param {Frame} frame */
  apply(frame) {
    const { type, epoch, offset } = frame;
    if (isLoss(frame)) return this.lose();
    if (!isEntry(frame)) return;
    if (epoch !== this.top?.epoch) return this.lose();
    if (type === "message") return this.#add(shownTo(frame, this.host.user()));
    if (!isReached(this.top, frame)) this.top = positionOf(frame);
    const line = this.#lines.get(targetOf(frame));
    if (!line || offset <= line.asOf) return;
    Object.assign(line, { message: changed(line.message, frame, this.host.user()), asOf: offset });
    // A `changed` that names only the first users may stand for a reaction that the user has removed on another device.
    if (frame.message && Object.values(line.message.reactions ?? {}).some(({ users }) => users.length > REACTED_MAX)) this.verify();
    this.version += 1;
  }

  /** @param {SentMessage} message */
  #add(message) {
    if (isReached(this.top, message)) return;
    this.top = positionOf(message);
    if (this.hasNewer) return;
    this.#lines.delete(keyOf(message));
    this.#lines.set(keyOf(message), { message, asOf: message.offset });
    this.version += 1;
    // A page of older messages that is on its way has to fit to the first line.
    if (!this.isLoading) this.#trim();
  }

  #trim() {
    for (const key of this.#lines.keys()) {
      if (this.#lines.size <= this.#messagesMax) break;
      this.hasOlder = this.#lines.delete(key);
    }
  }
}
