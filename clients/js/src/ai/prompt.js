// Makes the past of a room fit for a model.
//
// Each prompt has the whole history. So one part that a provider refuses would make all later answers fail, and any
// member can write such a part.

import { ChunkReader } from "./chunks.js";
import { settled } from "./tools.js";
import { originOf, originOfTurn, toMessage } from "./turns.js";

/** @import { UIMessage } from "ai" */
/** @import { HistoryOptions } from "../../ai-backend.d.ts" */
/** @import { Turn } from "./turns.js" */

/** The AI SDK downloads all files of a prompt at once, for each answer. One message has room for a thousand URLs. */
const FILES_MAX = 20;
/** The model reads these texts. */
const NO_FILE = "[A file that is not available.]";
const NO_TEXT = "[No text.]";

/** Returns whether the model may get a file. @param {string} url @param {HistoryOptions} options */
export const isAllowedFile = (url, { allowFile }) =>
  url.startsWith("data:") ? /^data:[^,]+;base64,/.test(url) : URL.canParse(url) && allowFile?.(new URL(url)) === true;

/**
 * Returns whether a response has ended in an orderly way. Otherwise the AI SDK has not run the
 * backend's tools, and their calls would look like those that wait for the page.
 * @param {Turn} turn
 * @param {boolean} hasWaitingCalls
 */
export function canContinue(turn, hasWaitingCalls = true) {
  const finish = new ChunkReader().read(turn.last.body).findLast((chunk) => chunk.type === "finish");
  const isOrderly = [undefined, "stop", "tool-calls"].includes(finish?.finishReason);
  return !hasWaitingCalls || (!originOfTurn(turn).state && isOrderly);
}

/**
 * Returns turns as the past of a prompt. An answer that is still open counts as stopped.
 * @param {Turn[]} turns @param {HistoryOptions} options
 */
export async function toPrompt(turns, options) {
  const messages = [];
  let [filesLeft, failures] = [FILES_MAX, 0];
  const keepsFile = (/** @type {string} */ url) => isAllowedFile(url, options) && filesLeft-- > 0;
  for (const turn of [...turns].reverse()) {
    const last = turn.last.state === "open" ? { ...turn.last, state: "cancelled" } : turn.last;
    const message = await toMessage({ ...turn, last });
    const isComplete = Boolean(turn.header) && canContinue({ ...turn, last });
    if (turn.header) message.parts = message.parts.flatMap((part) => settled(part, isComplete));
    if (turn.header) failures = originOf(message)?.state === "failed" ? failures + 1 : 0;
    // Only the provider knows whether a file is broken, gone, or of a type that it does not take.
    if (failures === 2) filesLeft = 0;
    message.parts = turn.header ? partsOfAnswer(message) : partsOfPerson(message, keepsFile);
    if (message.parts.length) messages.push(message);
  }
  return messages.reverse();
}

/** Providers refuse blank text. @param {UIMessage["parts"][number]} part */
const isNotBlank = (part) => part.type !== "text" || part.text.trim();

/** @param {UIMessage} message */
function partsOfAnswer(message) {
  if (!originOf(message)?.state) return message.parts;
  const parts = message.parts.filter(isNotBlank);
  // Providers refuse reasoning that leads to nothing.
  while (["reasoning", "step-start"].includes(parts.at(-1)?.type ?? "")) parts.pop();
  return parts;
}

/** @param {UIMessage} message @param {(url: string) => boolean} keepsFile @returns {UIMessage["parts"]} */
function partsOfPerson(message, keepsFile) {
  const parts = message.parts.filter(isNotBlank).map(/** @returns {UIMessage["parts"][number]} */ (part) => {
    // Half of a surrogate pair makes the request invalid JSON for a strict parser.
    if (part.type === "text") return { type: "text", text: part.text.replace(/\p{Surrogate}/gu, "\ufffd") };
    if (part.type !== "file") return part;
    // A member must not be able to pass options to the provider.
    const { type, url, mediaType, filename } = part;
    if (!keepsFile(url)) return { type: "text", text: NO_FILE };
    return { type, url, mediaType, ...(filename && { filename }) };
  });
  // `convertToModelMessages` drops data by default, which would leave a message without content.
  return parts.every(({ type }) => type.startsWith("data-")) ? [...parts, { type: "text", text: NO_TEXT }] : parts;
}
