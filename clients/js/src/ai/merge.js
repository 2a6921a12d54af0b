// Applies a room's changes to the messages of a page. The app owns those messages: whatever it has
// added, removed or changed stays that way until the room changes the same turns. This module is
// pure.

import { OMITTED, OMITTED_OUTPUT } from "./fit.js";
import { copyOf, decisionOf, isWaiting } from "./tools.js";

/** @import { UIMessage } from "ai" */
/**
 * A turn on the room's current branch.
 * @typedef {object} Entry
 * @property {UIMessage} message
 * @property {string | null | undefined} parentId
 * @property {boolean} isOwn whether the page's user wrote or requested it
 * @property {"new" | "changed" | "same"} status compared with the previous merge
 */
/**
 * @typedef {object} Update
 * @property {Entry[]} entries
 * @property {Set<string>} dropped the IDs of messages that the page must no longer show
 * @property {boolean} follows whether another device has taken the chat to this branch
 * @property {boolean} isFirst whether the page's messages may be newer than the room's
 */

/**
 * @param {readonly UIMessage[]} messages
 * @param {Update} update
 */
export function merge(messages, { entries, dropped, follows, isFirst }) {
  const list = messages.filter(({ id }) => !dropped.has(id));
  const indexOf = (/** @type {unknown} */ id) => list.findIndex((message) => message.id === id);
  /** @type {Set<unknown>} */
  const skipped = new Set();
  let previous = -1;
  for (const [position, { message, parentId, isOwn, status }] of entries.entries()) {
    const index = indexOf(message.id);
    if (index >= 0) {
      const isTrusted = status === "changed" || isOwn || message.role === "assistant";
      const isNewer = !isFirst || follows || message.parts.length > list[index].parts.length;
      if (status !== "same" && isTrusted && isNewer) list[index] = mergeOne(list[index], message);
      previous = index;
      continue;
    }
    if (status !== "new" && !follows) continue;

    const after = Math.max(previous, indexOf(parentId));
    const later = entries.slice(position + 1).find((entry) => indexOf(entry.message.id) >= 0);
    const isSuperseded = isOwn && indexOf(parentId) === after && after + 1 < list.length;
    if (isOwn && !follows && (skipped.has(parentId) || (isSuperseded && after >= 0))) {
      // The app has another branch here, or has deleted this turn.
      skipped.add(message.id);
      continue;
    }
    if (follows && isSuperseded && !later && (after >= 0 || (parentId === null && !isFirst))) {
      list.length = after + 1;
    }
    previous = !later ? list.length : after >= 0 ? after + 1 : indexOf(later.message.id);
    list.splice(previous, 0, message);
  }
  return list;
}

/**
 * Returns the room's version of a message, except where the page knows more.
 * @param {UIMessage} ofPage
 * @param {UIMessage} ofRoom
 * @returns {UIMessage}
 */
function mergeOne(ofPage, ofRoom) {
  const isResponse = ofRoom.role === "assistant";
  if (isResponse && ofPage.parts.length > ofRoom.parts.length) return ofPage;
  const parts = ofRoom.parts.map((/** @type {any} */ part, index) => {
    const own = /** @type {any} */ (ofPage.parts[index]);
    if (!own) return part;
    const isOmitted = part.text === OMITTED || [OMITTED, OMITTED_OUTPUT].includes(part.errorText);
    const isBehind = part.state === "streaming" && own.text?.startsWith(part.text);
    if (isOmitted || isBehind) return own;
    const copy = isWaiting(part) && copyOf(part, ofPage.parts);
    if (!copy || !decisionOf(part, copy)) return part;
    return { ...copy, providerExecuted: part.providerExecuted };
  });
  return { ...ofRoom, parts };
}
