// Keeps `useChat` up to date with the room, and makes it follow responses from other devices.

import { merge } from "./merge.js";
import { headerOf, isVoid, keyOf, origins, toMessage } from "./turns.js";

/** @import { UseChatHelpers } from "@ai-sdk/react" */
/** @import { UIMessage } from "ai" */
/** @import { Transport } from "./transport.js" */
/** @import { Stored, Turn } from "./turns.js" */
/**
 * @typedef {Pick<UseChatHelpers<any>, "messages" | "status" | "setMessages" | "resumeStream">} Chat
 */

/** @type {(some: readonly unknown[], others: readonly unknown[]) => boolean} */
const areSame = (some, others) =>
  some.length === others.length && some.every((item, index) => item === others[index]);

/** @param {Turn} turn */
const inputsOf = ({ id, segments }) => [id, ...segments.map(({ stored }) => stored)];

export class Sync {
  #transport;
  /** @type {WeakMap<Stored, {inputs: unknown[], message: Promise<UIMessage>}>} */
  #converted = new WeakMap();
  /**
   * The room's branch as of the last merge, by ID.
   * @type {Map<string, {turn: Turn, message: UIMessage}> | undefined}
   */
  #merged;
  /**
   * The ID of the response that `useChat` has been reading, which is not merged until it ends.
   * @type {string | undefined}
   */
  #streamed;
  #updates = 0;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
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
    // The exchange must see its copy end, even if that is never shown.
    transport.exchange?.copy();
    const reading = this.#reading();
    const path = this.#visible(tree.path);
    const converted = await Promise.all(path.map((turn) => this.#convert(turn)));
    if (update !== this.#updates || reading !== this.#reading()) return;
    this.#apply(chat, { path, converted, known: tree.turns });

    const isIdle = !reading && (chat.status === "ready" || chat.status === "error");
    const open = isIdle && transport.openResponse();
    if (!open || keyOf(open.last) === transport.dismissed) return;
    const { exchange } = transport;
    // If the route has failed, its HTTP error says more than the copy does.
    const hasBegun = open.last.body.length > 1 && open.last.body[1].type !== "error";
    if (!exchange?.isCopy(open) || (exchange.isBroken && hasBegun)) {
      this.rewind(chat, open);
      chat.resumeStream();
    }
  }

  /**
   * Empties a response and makes it the last message. `ai` 6 can stream only into the last message,
   * and appends to whatever it contains.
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
    if (!this.#reading()) return shown;
    const end = shown.findIndex((turn) =>
      exchange?.isReading ? exchange.isCopy(turn) : turn.id === following?.turn.id,
    );
    return end >= 0 ? shown.slice(0, end) : shown.filter(({ id }) => this.#merged?.has(id));
  }

  /**
   * @param {Chat} chat
   * @param {{path: Turn[], converted: UIMessage[], known: Map<string, Turn>}} room
   */
  #apply(chat, { path, converted, known }) {
    const { store, exchange } = this.#transport;
    const before = this.#merged;
    const user = store.client()?.user;
    const entries = path.map(({ id, parentId, owner }, index) => {
      const message = converted[index];
      const old = before?.get(id)?.message;
      /** @type {"new" | "changed" | "same"} */
      const status = !old ? "new" : old === message ? "same" : "changed";
      return { message, parentId, isOwn: owner === user, status };
    });
    this.#merged = new Map(path.map((turn, at) => [turn.id, { turn, message: converted[at] }]));

    // The page already shows the branch of its own request.
    const tip = path.at(-1);
    const oldTip = tip && before?.get(tip.id)?.turn.last;
    const isOwnPrompt = exchange?.promptId === tip?.id && !exchange?.endedCopy;
    const isOwnRequest = tip && (exchange?.isCopy(tip) || isOwnPrompt);
    const hasMoved = before ? oldTip?.offset !== tip?.last.offset : tip?.last.state === "open";
    const follows = Boolean(tip && hasMoved && !isOwnRequest && !this.#reading());

    const dropped = new Set(follows ? [...known.keys()].filter((id) => !this.#merged?.has(id)) : []);
    const { messages, hasOlder } = store.snapshot();
    const oldest = (hasOlder && messages[0]?.offset) || 0;
    for (const [id, { turn }] of before ?? []) {
      // The turn has been deleted, rather than evicted from the loaded window.
      if (!known.has(id) && Number(turn.last.offset) >= oldest) dropped.add(id);
    }
    // This page has followed a response that came to nothing.
    const last = known.get(chat.messages.at(-1)?.id);
    if (last && isVoid(last) && !this.#reading()) dropped.add(last.id);
    if (this.#streamed && !known.has(this.#streamed)) dropped.add(this.#streamed);
    const streaming = this.#transport.following?.turn ?? exchange?.copy();
    this.#streamed = this.#reading() ? (streaming?.id ?? this.#streamed) : undefined;
    if (!dropped.size && entries.every(({ status }) => status === "same")) return;

    chat.setMessages((ofPage) => {
      const merged = merge(ofPage, { entries, dropped, follows, isFirst: !before });
      return merged.map((message) => {
        const origin = origins.get(this.#merged?.get(message.id)?.message ?? message);
        if (!origin || origins.get(message) === origin) return message;
        // A new object lets memoized components show the new origin.
        const copy = { ...message };
        origins.set(copy, origin);
        return copy;
      });
    });
  }

  /**
   * Loads older pages while the latest response is a continuation whose beginning is missing.
   * @param {Turn[]} path
   */
  #loadBeginning(path) {
    const { store, assistant } = this.#transport;
    const { messages, hasOlder } = store.snapshot();
    if (!hasOlder || path.some(({ header }) => header)) return;
    if (messages.some((message) => message.from === assistant && headerOf(message))) {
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
