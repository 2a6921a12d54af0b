// The differences between the prompt of `respond` and the messages on the page, as
// docs/reference/ai-sdk.md lists them. Nothing here may be shared with the library.

import { isToolUIPart } from "ai";

const NO_RESULT = "The call ended without a result. It is unknown whether it took effect.";
const NOT_APPROVED = "The user has not approved this call.";
const NO_FILE = { type: "text", text: "[A file that is not available.]" };
const NO_TEXT = { type: "text", text: "[No text.]" };

const isBlank = ({ type, text }) => type === "text" && !text.trim();

/**
 * Returns the prompt that `respond` must build for a request's messages.
 * @param {(message: object) => "failed" | "stopped" | undefined} endingOf how a response ended
 * @param {(index: number) => boolean} hasLostFiles whether two responses failed after a message
 */
export function expectedPrompt(messages, endingOf, hasLostFiles) {
  return messages.flatMap((message, index) => {
    if (message.role === "assistant" && index === messages.length - 1) return [message];
    const parts =
      message.role === "user"
        ? userParts(message.parts, hasLostFiles(index))
        : responseParts(message.parts, endingOf(message));
    return parts.length ? [{ ...message, parts }] : [];
  });
}

function userParts(all, hasLostFiles) {
  const parts = all
    .filter((part) => !isBlank(part))
    .map((part) => (part.type === "file" && hasLostFiles ? NO_FILE : part));
  return parts.every(({ type }) => type.startsWith("data-")) ? [...parts, NO_TEXT] : parts;
}

function responseParts(all, ending) {
  const parts = all.flatMap((part) => {
    if (isToolUIPart(part)) return withResult(part);
    return part.state === "streaming" ? { ...part, state: "done" } : part;
  });
  if (!ending) return parts;
  const rest = parts.filter((part) => !isBlank(part));
  const last = rest.findLastIndex(({ type }) => type !== "reasoning" && type !== "step-start");
  return rest.slice(0, last + 1);
}

function withResult(call) {
  const { output, preliminary, ...rest } = call;
  if (call.state.startsWith("output-") && !preliminary) return call;
  if (call.state === "input-streaming" || call.providerExecuted) return [];
  if (!call.approval || call.approval.approved) {
    return { ...rest, state: "output-error", errorText: NO_RESULT };
  }
  const approval = { reason: NOT_APPROVED, ...call.approval, approved: false };
  return { ...call, state: "output-denied", approval };
}
