// Interprets the AI SDK's request body. Nothing in it is trusted.

/** @import { Part } from "../../index.d.ts" */
/**
 * @typedef {object} Request
 * @property {any} message the last message: a prompt, or a response that is to be continued
 * @property {string | null | undefined} parent the ID of the message before it, if the body tells
 * @property {boolean} isContinuation
 * @property {boolean} isNew whether the message is being sent for the first time
 * @property {boolean} isRegeneration whether it asks for a response without a new prompt
 * @property {string | null} [regenerates] if the body has no prompt, the ID of the message to
 *   regenerate, or `null` for the last one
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

/** @type {Request} */
const WITHOUT_PROMPT = {
  message: { role: "assistant", parts: [] },
  parent: undefined,
  isContinuation: false,
  isNew: false,
  isRegeneration: true,
};

const isId = (/** @type {unknown} */ id) => typeof id === "string" && id && id.length <= 1024;

/**
 * Accepts the standard body, and those that the AI SDK's guides use to send less: `{message}`, and a
 * regeneration with only `messageId`.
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
  if (message === undefined && (all || isRegeneration)) {
    const regenerates = isRegeneration ? (isId(messageId) ? messageId : null) : undefined;
    return { ...WITHOUT_PROMPT, regenerates };
  }
  if (!isId(message?.id) || !Array.isArray(message.parts)) {
    throw new Rejection(400, "The request does not end in an AI SDK message.");
  }
  // The transport sets this if the page has not loaded the beginning of the chat.
  const unloaded = isId(ringpostParent) ? ringpostParent : null;
  // Saved messages may lack a usable ID. The AI SDK saves responses with an empty one by default.
  const previous = isId(messages[index - 1]?.id) ? messages[index - 1].id : undefined;
  return {
    message,
    parent: all && index === 0 ? unloaded : previous,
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

/**
 * Returns the IDs of the approvals that have not been acted on. They are the same on all devices,
 * whichever of them a user has decided there.
 * @param {Part[]} parts
 */
export const approvalsIn = (parts) =>
  parts
    .filter((part) => part?.state === "approval-requested" || part?.state === "approval-responded")
    .map((part) => part.approval?.id ?? null);
