// Keeps the messages of `useChat` equal to the room.
//
// The page is ahead of the room in three things only: the answer that `useChat` is reading, a question that is not
// stored yet, and approvals and tool outputs that are not sent yet. All else is replaced by what the room has.

import { copyOf, decisionOf, isWaiting } from "./tools.js";
import { headerOf, originOf, toMessage } from "./turns.js";

/** @import { UseChatHelpers } from "@ai-sdk/react" */
/** @import { UIMessage } from "ai" */
/** @import { Transport } from "./transport.js" */
/** @import { Stored, Turn } from "./turns.js" */
/** @typedef {Pick<UseChatHelpers<any>, "messages" | "status" | "setMessages" | "resumeStream">} Chat */

/** @param {readonly unknown[]} some @param {readonly unknown[]} others */
const areSame = (some, others) => some.length === others.length && some.every((item, index) => item === others[index]);

export class Sync {
  #transport;
  /** By a turn's last message. @type {WeakMap<Stored, {inputs: unknown[], message: Promise<UIMessage>}>} */
  #converted = new WeakMap();
  #updates = 0;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /** Abandons the update that is under way. */
  cancel() {
    this.#updates += 1;
  }

  /** Call it after each change of the room or of the chat. @param {Chat} chat as it was rendered last */
  async update(chat) {
    const transport = this.#transport;
    const update = ++this.#updates;
    // Until the room is loaded, the page keeps the `messages` that a server has rendered.
    if (transport.store.snapshot().status === "loading") return;
    const turns = transport.turns();
    this.#loadBeginning(turns);
    const reading = this.#reading();
    const converted = await Promise.all(
      turns.map((turn) => (reading.includes(turn.id) ? undefined : this.#convert(turn, turn === turns.at(-1)))),
    );
    // Until its answer begins, the room does not show what a request has replaced or edited.
    if (update !== this.#updates || reading.includes(undefined) || !areSame(reading, this.#reading())) return;
    if (turns.some(({ id }) => id === transport.unsent?.id)) transport.unsent = undefined;

    /** @param {UIMessage[]} messages */
    const merge = (messages) => {
      const ofPage = new Map(messages.map((message) => [message.id, message]));
      const merged = turns.map(({ id }, index) => withDecisions(converted[index], ofPage.get(id)));
      return [...merged, transport.unsent && ofPage.get(transport.unsent.id)].filter(Boolean);
    };
    // Each call causes a render, and so an update. The function gets the present messages, which may be newer.
    if (!areSame(merge(chat.messages), chat.messages)) chat.setMessages(merge);

    const isIdle = !reading.length && (chat.status === "ready" || chat.status === "error");
    const open = isIdle && transport.openAnswer();
    if (open && open !== transport.lastRead) chat.resumeStream();
  }

  #reading() {
    return [...this.#transport.readings].map(({ messageId }) => messageId);
  }

  /** Loads older pages while the latest answer is a continuation without its beginning. @param {Turn[]} turns */
  #loadBeginning(turns) {
    const { store, assistant } = this.#transport;
    const { messages, hasOlder } = store.snapshot();
    if (!hasOlder || turns.some(({ header }) => header)) return;
    if (messages.some((message) => message.from === assistant && headerOf(message))) store.actions.loadOlder();
  }

  /** A turn that has not changed stays the same object, for `memo`. @param {Turn} turn @param {boolean} isLast */
  #convert(turn, isLast) {
    const inputs = [turn.id, isLast, ...turn.stored];
    let known = this.#converted.get(turn.last);
    if (!known || !areSame(known.inputs, inputs)) {
      this.#converted.set(turn.last, (known = { inputs, message: toMessage(turn, isLast) }));
    }
    return known.message;
  }
}

/**
 * Returns the room's message with the decisions that the page has made about its waiting calls.
 * @param {UIMessage | undefined} ofRoom missing while `useChat` reads it @param {UIMessage | undefined} ofPage
 */
function withDecisions(ofRoom, ofPage) {
  if (!ofRoom || !ofPage) return ofRoom ?? ofPage;
  if (ofRoom === ofPage || originOf(ofRoom)?.id !== originOf(ofPage)?.id) return ofRoom;
  const parts = ofRoom.parts.map((part) => {
    const copy = isWaiting(part) && copyOf(part, ofPage.parts);
    return copy && decisionOf(part, copy) ? /** @type {typeof part} */ (copy) : part;
  });
  if (areSame(parts, ofRoom.parts)) return ofRoom;
  return ofPage.metadata === ofRoom.metadata && areSame(parts, ofPage.parts) ? ofPage : { ...ofRoom, parts };
}
