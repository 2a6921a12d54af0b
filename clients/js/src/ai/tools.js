// Tool calls without a result: which of them a user may decide, and what becomes of the others.

import { isToolUIPart } from "ai";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { Part } from "../../index.d.ts" */
/** @typedef {UIMessage["parts"][number]} UIPart */

/** The model reads these texts. It must not conclude that an interrupted payment has failed. */
const NO_RESULT = "The call ended without a result. It is unknown whether it took effect.";
const NOT_APPROVED = "The user has not approved this call.";

/** Returns whether a part of a complete answer waits for the user's approval or output. @param {UIPart} part */
export function isWaiting(part) {
  if (!isToolUIPart(part)) return false;
  const mayRun = part.state === "input-available" || (part.state === "approval-responded" && part.approval.approved);
  return part.state === "approval-requested" || (mayRun && !part.providerExecuted);
}

/**
 * Returns the chunk with the user's decision about a waiting call, if there is one. Nothing else is taken from the
 * page's copy: not the tool, not its input, and no output in place of an approval.
 * @param {Part} stored @param {Part | undefined} ofPage @returns {UIMessageChunk | undefined}
 */
export function decisionOf({ state, toolCallId, approval }, ofPage) {
  if (state === "approval-requested") {
    const { id, approved, reason } = ofPage?.approval ?? {};
    if (id !== approval.id || typeof approved !== "boolean") return undefined;
    return { type: "tool-approval-response", approvalId: id, approved, ...(typeof reason === "string" && { reason }) };
  }
  if (ofPage?.state === "output-available") {
    return { type: "tool-output-available", toolCallId, output: ofPage.output ?? null };
  }
  if (ofPage?.state === "output-error" && typeof ofPage.errorText === "string") {
    return { type: "tool-output-error", toolCallId, errorText: ofPage.errorText };
  }
}

/**
 * Returns a response with the user's decisions applied to its waiting calls.
 * @param {UIMessage} message
 * @param {Part[]} decided the user's copies of the calls
 * @returns {UIMessage}
 */
export function withDecisions(message, decided) {
  const parts = message.parts.map((/** @type {any} */ part) => {
    const decision = isWaiting(part) && decisionOf(part, copyOf(part, decided));
    if (!decision) return part;
    const { type, toolCallId, approvalId, ...fields } = /** @type {any} */ (decision);
    if (!approvalId) return { ...part, ...fields, state: type.slice("tool-".length) };
    return { ...part, state: "approval-responded", approval: { ...part.approval, ...fields } };
  });
  return { ...message, parts };
}

/** Returns the page's copy of a call. Some models reuse ids in each step. @param {Part} call @param {Part[]} parts */
export const copyOf = (call, parts) => parts.filter((part) => part?.toolCallId === call.toolCallId).at(-1);

/**
 * Returns what stands for a part of an answer that will not go on. Providers refuse a prompt with a call that has no
 * result, the AI SDK would run an approved one again, and a page would show it as running for ever.
 * @param {any} part @param {boolean} isComplete @returns {UIPart[]}
 */
export function settled(part, isComplete) {
  const { state, approval } = part;
  if (state === "streaming") return [{ ...part, state: "done" }];
  if (!part.toolCallId || (state.startsWith("output-") && !part.preliminary)) return [part];
  if (state === "input-streaming") return [];
  // Only the provider can give the result of its own tool. After a complete answer it may still do so.
  if (part.providerExecuted) return isComplete && !approval ? [part] : [];
  if (approval && !approval.approved) {
    return [{ ...part, state: "output-denied", approval: { reason: NOT_APPROVED, ...approval, approved: false } }];
  }
  return [{ ...part, state: "output-error", output: undefined, preliminary: undefined, errorText: NO_RESULT }];
}
