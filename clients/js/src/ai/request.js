// Interprets the AI SDK's request body. Nothing in it is trusted.

/** @import { Part } from "../../index.d.ts" */
/**
 * @typedef {object} Request
 * @property {any} message the last message: a prompt, or a response that is to be continued
 * @property {string | null | undefined} parent the ID of the message before it, if the body tells
 * @property {string | null} [base] see `Hint`
 * @property {boolean} isContinuation
 * @property {boolean} isNew whether the message is being sent for the first time
 * @property {boolean} isRegeneration whether it asks for a response without a new prompt
 * @property {string | null} [regenerates] if the body has no prompt, the ID of the message to
 *   regenerate, or `null` for the last one
 * @property {string[]} continued the IDs of the responses that the route may continue
 * @property {Approval[]} approvals
 */
/**
 * An approval or denial that the route may act on. It is current unless a prompt follows it.
 * @typedef {{id: unknown, toolCallId: unknown, isCurrent: boolean}} Approval
 */
/**
 * The field `ringpost` of a body, in which the transport supplies what the rest does not tell.
 * @typedef {object} Hint
 * @property {string} trigger
 * @property {string} [messageId]
 * @property {string} [last] the ID of the page's last message
 * @property {string | null} [parent] the ID of the message before that, or `null` if there is none
 * @property {string | null} [base] if the room lacks `parent` and the page has left the room's
 *   branch, the ID of the last message that both have, or `null` if there is none
 */

/** The transport recognizes this text, and shows the other request's response instead. */
export const ALREADY_CLAIMED = "This request has already been answered.";
/** The transport recognizes this text, and warns about the likely mistake in the setup. */
export const NOT_ALLOWED = "You may not write this in this chat.";
export const NOT_THE_ASKER = "Only the user who sent the prompt may decide this.";

/** Becomes the HTTP response. Its message is shown to the user. */
export class Rejection extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

const OUTCOMES = ["output-available", "output-error", "output-denied"];

const WITHOUT_PROMPT = {
  parent: undefined,
  isContinuation: false,
  isNew: false,
  isRegeneration: true,
};

const isId = (/** @type {unknown} */ id) => typeof id === "string" && id && id.length <= 1024;
const asLink = (/** @type {any} */ id) => (id === null || isId(id) ? id : undefined);
const asList = (/** @type {unknown} */ list) => (Array.isArray(list) ? list : []);

/**
 * Accepts the standard body, and those that the AI SDK's guides use to send less: `{message}`, the
 * last few `messages`, and a regeneration with only `messageId`.
 * @param {any} body
 * @returns {Request}
 */
export function parse(body) {
  const hint = body?.ringpost;
  const { trigger, messageId } = hint ?? body ?? {};
  const all = Array.isArray(body?.messages) ? body.messages : undefined;
  const messages = all ?? [body?.message];
  // The AI SDK can continue a response that is not the last message.
  const named = messages.findLastIndex((/** @type {any} */ message) => message?.id === messageId);
  const isRegeneration = trigger === "regenerate-message";
  const index = messageId && named >= 0 && !isRegeneration ? named : messages.length - 1;
  const message = messages[index];
  const base = asLink(hint?.base);
  if (message === undefined && (all || isRegeneration)) {
    const id = asLink(hint?.last) ?? undefined;
    const regenerates = isRegeneration && !id ? (asLink(messageId) ?? null) : undefined;
    const message = { id, role: "assistant", parts: [] };
    return { ...WITHOUT_PROMPT, message, base, regenerates, ...decidedIn(body) };
  }
  if (!isId(message?.id) || !Array.isArray(message.parts)) {
    throw new Rejection(400, "The request does not end in an AI SDK message.");
  }
  // Saved messages may lack a usable ID. The AI SDK saves responses with an empty one by default.
  const previous = all && index === 0 ? null : (asLink(messages[index - 1]?.id) ?? undefined);
  return {
    message,
    ...(hint?.last === message.id ? { parent: asLink(hint.parent), base } : { parent: previous }),
    isContinuation: message.role === "assistant" && !isRegeneration,
    isNew: trigger === "submit-message" && !messageId,
    isRegeneration,
    ...decidedIn(body, message),
  };
}

/**
 * Returns what a body asks the route to continue or approve. The route may read any of its
 * messages, whatever `trigger` and `messageId` say.
 * @param {any} body
 * @param {any} [named] the message that those two select
 * @returns {Pick<Request, "continued" | "approvals">}
 */
function decidedIn(body, named) {
  const all = asList(body.messages);
  const end = all.findLastIndex((message) => message?.role === "user") + 1;
  const last = [...all.slice(end), body.message, named];
  const current = new Set(last.filter((message) => message && message.role !== "user"));
  const approvals = [...new Set([...all, ...current])].flatMap((message) =>
    asList(message?.parts).flatMap((part) => {
      const { id, approved } = part?.approval ?? {};
      const isCurrent = current.has(message);
      const isSettled = approved === false || OUTCOMES.includes(part?.state);
      if (approved == null || (isSettled && !isCurrent)) return [];
      return [{ id, toolCallId: part.toolCallId, isCurrent }];
    }),
  );
  return { continued: [...current].map(({ id }) => id), approvals };
}

/**
 * Returns the approvals and tool outputs in a response's last step, or in an earlier one if an
 * approval there has not been acted on.
 * @param {Part[]} parts
 * @returns {Part[]}
 */
export function decisionsIn(parts) {
  const lastStep = parts.findLastIndex((part) => part?.type === "step-start");
  return parts.flatMap(
    /** @returns {Part[]} */
    (part, index) => {
      const { toolCallId, state, output, errorText } = part ?? {};
      const { id, approved, reason } = part?.approval ?? {};
      if (typeof toolCallId !== "string") return [];
      if (state === "approval-responded") {
        return [{ toolCallId, state, approval: { id, approved, reason } }];
      }
      const isOutput = state === "output-available" || state === "output-error";
      return isOutput && index > lastStep ? [{ toolCallId, state, output, errorText }] : [];
    },
  );
}

/**
 * Returns the IDs of the approvals that have not been acted on. They are the same on all devices,
 * whichever of them a user has decided there.
 * @param {Part[]} parts
 */
export const approvalsIn = (parts) =>
  parts
    .filter((part) => part?.state === "approval-requested" || part?.state === "approval-responded")
    .map((part) => part.approval?.id ?? null);
