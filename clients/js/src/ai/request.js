// Interprets the AI SDK's request body. Nothing in it is trusted.

/** @import { Part } from "../../index.d.ts" */
/**
 * @typedef {object} Request
 * @property {any} message the last message: a prompt, or a response that is to be continued
 * @property {string | null | undefined} parent the ID of the message before it, if the body tells
 * @property {boolean} isContinuation
 * @property {boolean} isNew whether the message is being sent for the first time
 * @property {boolean} isRegeneration
 */

/** The transport recognizes this text, and shows the other request's response instead. */
export const ALREADY_CLAIMED = "This request has already been answered.";
/** The transport recognizes this text, and warns about the likely mistake in the setup. */
export const NOT_ALLOWED = "You may not write this in this chat.";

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

const isId = (/** @type {unknown} */ id) => typeof id === "string" && id && id.length <= 1024;

/**
 * Accepts the standard body, and `{message}` as in the AI SDK's guide to persistence.
 * @param {any} body
 * @returns {Request}
 */
export function parse(body) {
  const { trigger, messageId, ringpostParent } = body ?? {};
  const all = Array.isArray(body?.messages) ? body.messages : undefined;
  const messages = all ?? [body?.message];
  // The AI SDK can continue a response that is not the last message.
  const named = messages.findLastIndex((/** @type {any} */ message) => message?.id === messageId);
  const isRegeneration = trigger === "regenerate-message";
  const index = messageId && named >= 0 && !isRegeneration ? named : messages.length - 1;
  const message = messages[index];
  const previous = messages[index - 1]?.id;
  if (!isId(message?.id) || !Array.isArray(message.parts) || (index > 0 && !isId(previous))) {
    throw new Rejection(400, "The request does not end in an AI SDK message.");
  }
  // The transport sets this if the page has not loaded the beginning of the chat.
  const unloaded = isId(ringpostParent) ? ringpostParent : null;
  return {
    message,
    parent: all ? (previous ?? unloaded) : undefined,
    isContinuation: message.role === "assistant" && !isRegeneration,
    isNew: trigger === "submit-message" && !messageId,
    isRegeneration,
  };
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
