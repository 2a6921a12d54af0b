// Decides what a page's request means for the room. Nothing in a request is trusted.

import { isAllowedFile } from "./prompt.js";
import { copyOf, decisionOf, isWaiting } from "./tools.js";
import { originOf, partsOf, replay, toMessage } from "./turns.js";

/** @import { RespondOptions, TurnRequest } from "../../ai-backend.d.ts" */
/** @import { Turn } from "./turns.js" */

/** Becomes the response. Its text is for the user. */
export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const movedOn = () => new Refusal(409, "The chat has moved on.");

/** @param {any} body @returns {TurnRequest & {continues?: string}} */
export function parse(body) {
  const { id, requestId, trigger, message } = body ?? {};
  const goesOn = message?.role === "assistant" && trigger === "submit-message";
  const continues = goesOn ? originOf(message)?.id : undefined;
  const names = [id, requestId, message?.id, ...(goesOn ? [continues] : [])];
  const hasNames = names.every((name) => typeof name === "string" && name && name.length <= 1024);
  if (!hasNames || !Array.isArray(message.parts)) {
    throw new Refusal(400, "This request did not come from useRoomTransport.");
  }
  return { id, requestId, trigger, message, continues };
}

/**
 * Returns the user's approvals and tool outputs, as the chunks with which the last answer goes on.
 * @param {TurnRequest} request @param {Turn[]} turns @param {string} user
 */
export async function decisionsOf({ message }, turns, user) {
  const turn = turns.at(-1);
  if (!turn?.header || turn.last.id !== originOf(message)?.id) throw movedOn();
  if (turn.header.askedBy !== user) throw new Refusal(403, "Only the user who sent the prompt may decide this.");
  const stored = await toMessage(turn, true);
  const waiting = stored.parts.filter(isWaiting);
  // A call that has not run for lack of tokens shows as failed. If its answer went on, it would wait again, and the
  // page could then give the output of a backend's tool.
  const hasAbandonedCalls = (await replay(turn)).parts.filter(isWaiting).length > waiting.length;
  if (originOf(stored)?.state || hasAbandonedCalls) {
    throw new Refusal(409, "This response is incomplete and cannot be continued.");
  }
  return waiting.map((call) => {
    const decision = decisionOf(call, copyOf(call, message.parts));
    if (!decision) throw new Refusal(409, "A tool call is still waiting for its approval or output.");
    return decision;
  });
}

/**
 * Returns how to store the question, if it is new or edited, and the turns that its answer replaces.
 * @param {TurnRequest} request @param {Turn[]} turns @param {RespondOptions} options
 * @returns {{store?: "send" | "edit", body?: object, replaces?: string[]}}
 */
export function questionOf({ message, trigger }, turns, options) {
  const index = turns.findIndex(({ id }) => id === message.id);
  const later = index < 0 ? [] : turns.slice(index + 1);
  if (later.some(({ last, header }) => (header?.askedBy ?? last.from) !== options.user)) {
    throw new Refusal(409, "Another user has sent a message since then.");
  }
  const replaces = later.length ? later.map(({ key }) => key) : undefined;
  if (index >= 0 && (trigger === "regenerate-message" || originOf(message))) return { replaces };
  // The page has it from the room, but it is replaced, removed or too old by now.
  if (originOf(message)) throw movedOn();

  const parts = partsOf(message);
  if (message.role !== "user" || message.id.includes("/") || !parts.length) {
    throw new Refusal(400, "A prompt must have the role user, an ID without a slash, and text, a file or data.");
  }
  if (options.answer && parts.some((part) => part.type === "file" && !isAllowedFile(part.url, options))) {
    throw new Refusal(400, "A file must be a data URL in base64, or have a URL that allowFile accepts.");
  }
  const body = { parts, metadata: message.metadata };
  if (index < 0) return { store: "send", body };
  const isSame = JSON.stringify(body) === JSON.stringify(turns[index].last.body);
  return isSame ? { replaces } : { store: "edit", body, replaces };
}
