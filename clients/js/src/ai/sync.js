// Keeps `useChat` up to date with the room, and makes it follow responses from other devices.

import { isShown } from "./chunks.js";
import { isDeleted, isImpostor, merge } from "./merge.js";
import { headerOf, isVoid, keyOf, origins, toMessage } from "./turns.js";

/** @import { UseChatHelpers } from "@ai-sdk/react" */
/** @import { UIMessage } from "ai" */
/** @import { Entry } from "./merge.js" */
/** @import { Transport } from "./transport.js" */
/** @import { Stored, Turn } from "./turns.js" */
/**
 * @typedef {Pick<UseChatHelpers<any>, "messages" | "status" | "setMessages" | "resumeStream">} Chat
 * @typedef {Map<string, {turn: Turn, message: UIMessage}>} Branch turns by ID, oldest first
 */

/** @type {(some: readonly unknown[], others: readonly unknown[]) => boolean} */
const areSame = (some, others) =>
  some.length === others.length && some.every((item, index) => item === others[index]);

/** @param {Turn} turn */
const inputsOf = ({ id, segments }) => [id, ...segments.map(({ stored }) => stored)];

/**
 * Returns the page's version of a message, with the origin of the room's.
 * @param {UIMessage} ofPage
 * @param {UIMessage | undefined} ofRoom
 */
function withOrigin(ofPage, ofRoom) {
  const origin = ofRoom && origins.get(ofRoom);
  if (!origin || origins.get(ofPage) === origin) return ofPage;
  // A new object lets memoized components show the new origin.
  const copy = { ...ofPage };
  origins.set(copy, origin);
  return copy;
}

export class Sync {
  #transport;
  /** @type {WeakMap<Stored, {inputs: unknown[], message: Promise<UIMessage>}>} */
  #converted = new WeakMap();
  /**
   * The room's branch as of the last merge.
   * @type {Branch | undefined}
   */
  #merged;
  /**
   * The response that `useChat` has been reading, which is not merged until it ends.
   * @type {Turn | undefined}
   */
  #streamed;
  /**
   * The IDs of the turns that the page had when the user's membership ended. Each stays on the page
   * only as long as the room has it.
   * @type {Set<string>}
   */
  #revoked = new Set();
  /**
   * IDs that belong to the app's messages, and that another member has used in the room.
   * @type {Set<string>}
   */
  #usurped = new Set();
  /**
   * The keys of the turns that the app has replaced without telling the room.
   * @type {Set<string>}
   */
  #replaced = new Set();
  /**
   * The key of the last finished turn that has ended the room's branch, even if it is not shown.
   * @type {string | undefined}
   */
  #tip;
  #updates = 0;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /**
   * Removes the room's turns. Call this when the user is removed or the room is erased.
   * @param {Chat} chat
   */
  revoke(chat) {
    const { previous, exchange } = this.#transport;
    // The last merge may lack turns: the room can be `absent` already, or lag behind HTTP.
    const fromRoom = [...this.#received(), ...chat.messages.filter((it) => origins.has(it))];
    for (const { id } of fromRoom) this.#revoked.add(id);
    for (const it of [previous, exchange]) {
      if (it?.messageId) this.#revoked.add(it.promptId).add(it.messageId);
    }
    this.#transport.endReading();
    this.update(chat);
  }

  /** Abandons the update in progress. */
  cancel() {
    this.#updates += 1;
  }

  /**
   * Call this after each change of the room or of the chat's status.
   * @param {Chat} chat as of the last render
   */
  async update(chat) {
    const transport = this.#transport;
    const update = ++this.#updates;
    transport.notify();
    if (transport.store.snapshot().status === "loading") return;
    const tree = transport.tree();
    this.#loadBeginning(tree.path);
    // An exchange must see its copy end, even if that is never shown.
    for (const exchange of [transport.previous, transport.exchange]) exchange?.copy();
    const reading = this.#reading();
    const path = this.#visible(tree.path);
    const converted = await Promise.all(path.map((turn) => this.#convert(turn)));
    if (update !== this.#updates || reading !== this.#reading()) return;
    const branch = new Map(path.map((turn, at) => [turn.id, { turn, message: converted[at] }]));
    this.#apply(chat, branch, tree.turns, this.#cutOff(chat, tree.path.at(-1)));

    const isIdle = !reading && (chat.status === "ready" || chat.status === "error");
    // Until it is idle, `useChat` can put its response back.
    if (isIdle) for (const id of this.#revoked) if (!tree.turns.has(id)) this.#revoked.delete(id);
    const open = isIdle && transport.openResponse();
    if (!open || keyOf(open.last) === transport.dismissed) return;
    const { exchange, previous } = transport;
    // If the route has failed, its HTTP error says more than the copy does.
    const hasBegun = open.last.body.length > 1 && open.last.body[1].type !== "error";
    if (exchange?.isCopy(open) ? exchange.isBroken && hasBegun : !previous?.isCopy(open)) {
      this.rewind(chat, open);
      chat.resumeStream();
    }
  }

  /**
   * Empties a response and makes it the last message, so that its replay starts from nothing.
   * @param {Chat} chat
   * @param {Turn} turn
   */
  rewind(chat, { id }) {
    chat.setMessages((messages) => {
      const index = messages.findIndex((message) => message.id === id);
      for (const later of index < 0 ? [] : messages.slice(index)) this.#merged?.delete(later.id);
      const earlier = index < 0 ? messages : messages.slice(0, index);
      return [...earlier, { id, role: "assistant", parts: [] }];
    });
  }

  /**
   * @param {Chat} chat
   * @param {string} id
   * @param {string} newId
   */
  rename(chat, id, newId) {
    chat.setMessages((messages) =>
      messages.map((message) => (message.id === id ? { ...message, id: newId } : message)),
    );
  }

  #reading() {
    const { exchange, following } = this.#transport;
    return exchange?.isReading ? exchange : following;
  }

  /**
   * Returns the turns that can be merged now. The response that `useChat` is reading must stay
   * last, and a response without an ID or content is not shown.
   * @param {Turn[]} path
   */
  #visible(path) {
    const { exchange, following } = this.#transport;
    const isBlank = (/** @type {Turn} */ { id, header, last }) => header && id === keyOf(last);
    const shown = path.filter(
      (turn) => !isVoid(turn) && (!isBlank(turn) || turn.last.body.length > 2),
    );
    if (!this.#reading()) return shown.filter((turn) => !this.#isWithdrawn(turn));
    const end = shown.findIndex((turn) =>
      exchange?.isReading ? exchange.isCopy(turn) : turn.id === following?.turn.id,
    );
    return end >= 0 ? shown.slice(0, end) : shown.filter(({ id }) => this.#merged?.has(id));
  }

  /**
   * Returns whether this page has stopped its own response before `useChat` added a message for it.
   * assistant-ui then takes the prompt back, but only if nothing follows it.
   * @param {Turn} turn
   */
  #isWithdrawn(turn) {
    const { exchange } = this.#transport;
    if (!exchange?.isStopped || turn.segments.length > 1 || !exchange.isCopy(turn)) return false;
    return !turn.last.body.slice(1).some(isShown);
  }

  /**
   * Merges the room's branch into the chat.
   * @param {Chat} chat
   * @param {Branch} branch
   * @param {Map<string, Turn>} known the turns of all branches
   * @param {string[]} cutOff
   */
  #apply(chat, branch, known, cutOff) {
    const { following, exchange } = this.#transport;
    for (const entry of this.#entriesOf(branch)) {
      if (isImpostor(entry, chat.messages)) this.#usurped.add(entry.message.id);
    }
    for (const id of this.#usurped) branch.delete(id);
    this.#removeReplaced(chat, branch);
    const entries = this.#entriesOf(branch);
    const follows = this.#hasMovedElsewhere([...branch.values()].at(-1)?.turn);
    const abandoned = follows ? [...known.keys()].filter((id) => !branch.has(id)) : [];
    const dropped = new Set([...abandoned, ...this.#deleted(known), ...this.#void(chat, known)]);
    for (const id of [...cutOff, exchange?.takeOutdatedId()]) if (id) dropped.add(id);
    for (const id of this.#revoked) if (!known.has(id)) dropped.add(id);
    for (const id of this.#usurped) dropped.delete(id);
    const update = { entries, dropped, follows, isFirst: !this.#merged };

    this.#merged = branch;
    this.#streamed = this.#reading() && (following?.turn ?? exchange?.copy() ?? this.#streamed);
    if (!dropped.size && entries.every(({ status }) => status === "same")) return;
    chat.setMessages((ofPage) =>
      merge(ofPage, update).map((message) => withOrigin(message, branch.get(message.id)?.message)),
    );
  }

  /**
   * Returns the IDs of the messages that another device has replaced with a response that came to
   * nothing. Any other response replaces them when it is merged.
   * @param {Chat} chat
   * @param {Turn | undefined} tip
   */
  #cutOff({ messages }, tip) {
    const { exchange, store } = this.#transport;
    if (tip?.last.state === "open") return [];
    const isNew = this.#merged && tip && keyOf(tip.last) !== this.#tip;
    this.#tip = tip && keyOf(tip.last);
    if (!isNew || !isVoid(tip) || tip.owner !== store.client()?.user) return [];
    const index = messages.findIndex(({ id }) => id === tip.parentId);
    if (index < 0 || this.#reading() || exchange?.isCopy(tip)) return [];
    // A turn cannot leave another user's behind, so those are still on the branch.
    const kept = new Set(this.#transport.tree().path.map(({ id }) => id));
    return messages.slice(index + 1).flatMap(({ id }) => (kept.has(id) ? [] : [id]));
  }

  /**
   * A prompt has no parent if the route has dropped the transport's hint, and then follows the end
   * of the room's branch. If the app has it earlier, this removes the user's turns in between.
   * @param {Chat} chat
   * @param {Branch} branch
   */
  #removeReplaced(chat, branch) {
    const { exchange, store } = this.#transport;
    const turns = [...branch.values()].map(({ turn }) => turn);
    const ofPage = new Map(chat.messages.map(({ id }, index) => [id, index]));
    // The app cannot have replaced what it has not received.
    const isReceived = (/** @type {Turn} */ { id }) => this.#merged?.has(id) ?? !exchange;
    for (const [position, prompt] of turns.entries()) {
      const index = ofPage.get(prompt.id);
      const isUnplaced = prompt.role === "user" && prompt.parentId === undefined;
      if (!isUnplaced || index === undefined || this.#merged?.has(prompt.id)) continue;
      for (const turn of turns.slice(0, position)) {
        const isBefore = (ofPage.get(turn.id) ?? Infinity) < index;
        const isOwn = turn.owner === store.client()?.user && turn.owner === prompt.owner;
        if (isOwn && !isBefore && isReceived(turn)) this.#replaced.add(keyOf(turn.last));
      }
    }
    for (const { id, last } of turns) if (this.#replaced.has(keyOf(last))) branch.delete(id);
  }

  /**
   * Compares a branch with the one that was last merged.
   * @param {Branch} branch
   * @returns {Entry[]}
   */
  #entriesOf(branch) {
    const user = this.#transport.store.client()?.user;
    return [...branch.values()].map(({ turn, message }) => {
      const status = this.#statusOf(turn, message);
      return { message, parentId: turn.parentId, isOwn: turn.owner === user, status };
    });
  }

  /**
   * @param {Turn} turn
   * @param {UIMessage} message
   * @returns {Entry["status"]}
   */
  #statusOf(turn, message) {
    const old = this.#merged?.get(turn.id);
    if (old?.message === message) return "same";
    const isInPlace = old?.turn.last.offset === turn.last.offset;
    const { exchange } = this.#transport;
    const hadEnded = isInPlace && old?.turn.last.state !== "open";
    if (exchange?.isComplete && exchange.isCopy(turn) && !hadEnded) return "received";
    return !old ? "new" : isInPlace ? "changed" : "resent";
  }

  /**
   * Returns whether another device has sent, edited or regenerated since the last merge, or is
   * doing so when the room first loads.
   * @param {Turn | undefined} tip the last turn of the room's branch
   */
  #hasMovedElsewhere(tip) {
    if (!tip || this.#reading()) return false;
    const { exchange } = this.#transport;
    const isOwnPrompt = exchange?.promptId === tip.id && !exchange.endedCopy;
    if (isOwnPrompt || exchange?.isCopy(tip)) return false;
    if (!this.#merged) return tip.last.state === "open";
    return this.#merged.get(tip.id)?.turn.last.offset !== tip.last.offset;
  }

  /** Returns the turns that the page has received from the room, or is receiving. */
  #received() {
    const turns = [...(this.#merged?.values() ?? [])].map(({ turn }) => turn);
    return this.#streamed ? [...turns, this.#streamed] : turns;
  }

  /**
   * Returns the IDs of received turns that have been deleted or erased, as opposed to lost.
   * @param {Map<string, Turn>} known
   */
  #deleted(known) {
    const { messages } = this.#transport.store.snapshot();
    // A response whose ID has changed also counts, but only once `useChat` has finished with it.
    const turns = this.#received().filter((turn) => turn !== this.#streamed || !this.#reading());
    return turns.flatMap(({ id, segments: [{ stored }] }) =>
      !known.has(id) && isDeleted(stored, messages) ? [id] : [],
    );
  }

  /**
   * Returns the ID of the last message, if the page has followed a response that came to nothing.
   * @param {Chat} chat
   * @param {Map<string, Turn>} known
   */
  #void(chat, known) {
    const last = known.get(chat.messages.at(-1)?.id);
    return last && isVoid(last) && !this.#reading() ? [last.id] : [];
  }

  /**
   * Loads older pages while the latest response is a continuation whose beginning is missing.
   * @param {Turn[]} path
   */
  #loadBeginning(path) {
    const { store, assistant } = this.#transport;
    const { messages, hasOlder } = store.snapshot();
    if (!hasOlder || path.some(({ header }) => header)) return;
    if (messages.some((message) => message.from === assistant && headerOf(message)?.continues)) {
      store.actions.loadOlder();
    }
  }

  /**
   * An unchanged turn converts to the same object.
   * @param {Turn} turn
   */
  #convert(turn) {
    const inputs = inputsOf(turn);
    let known = this.#converted.get(turn.last);
    if (!known || !areSame(known.inputs, inputs)) {
      this.#converted.set(turn.last, (known = { inputs, message: toMessage(turn) }));
    }
    return known.message;
  }
}
