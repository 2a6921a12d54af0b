// Applies a room's changes to the messages of a page. The app owns those messages: whatever it has
// added, removed or changed stays that way until the room changes the same turns. This module is
// pure. "Merging the room with your messages" in docs/reference/ai-sdk.md specifies the rules.

import { OMITTED, OMITTED_OUTPUT } from "./fit.js";
import { copyOf, decisionOf, isWaiting } from "./tools.js";
import { keyOf, originOf } from "./turns.js";

/** @import { UIMessage } from "ai" */
/** @import { Stored } from "./turns.js" */
/**
 * A turn on the room's current branch.
 * @typedef {object} Entry
 * @property {UIMessage} message
 * @property {string | null | undefined} parentId
 * @property {boolean} isOwn whether the page's user wrote or requested it
 * @property {"same" | "new" | "changed" | "resent" | "received"} status compared with the previous
 *   merge. `changed` means modified in place, and `resent` stored again by a request. `received`
 *   is the copy of a response that the page has read to its end over HTTP.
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
export function merge(messages, update) {
  const remaining = messages.filter(({ id }) => !update.dropped.has(id));
  return addMissing(updateShared(remaining, update), update);
}

/**
 * Updates the messages that both the page and the room have.
 * @param {UIMessage[]} messages
 * @param {Update} update
 */
function updateShared(messages, update) {
  const { entries } = update;
  const positions = new Map(entries.map(({ message }, position) => [message.id, position]));
  const lastSame = entries.findLastIndex(({ status }) => status === "same");
  return messages.map((ofPage) => {
    const position = positions.get(ofPage.id);
    if (position === undefined || !supersedes(position, lastSame, ofPage, update)) return ofPage;
    return combine(ofPage, entries[position].message);
  });
}

/**
 * Returns whether the room's version of a message replaces the page's.
 * @param {number} position of the message's entry
 * @param {number} lastSame the position of the last unchanged entry
 * @param {UIMessage} ofPage
 * @param {Update} update
 */
function supersedes(position, lastSame, ofPage, { entries, follows, isFirst }) {
  const { message, status } = entries[position];
  if (status === "same" || status === "received") return false;
  // An edit from elsewhere may have removed parts on purpose.
  const mayBeEdit = message.role === "user" && (status === "changed" || (follows && !isFirst));
  if (!mayBeEdit && isAbridged(message, ofPage)) return false;
  const isFromOlderPage = status === "new" && position < lastSame;
  if (!isFirst && !isFromOlderPage) return true;
  // The app's history is newer than the room's, except for a prompt and response in progress.
  const isInProgress = isFirst && follows && position >= entries.length - 2;
  return isInProgress || message.parts.length > ofPage.parts.length;
}

/** @param {any} part */
const isPlaceholder = ({ text, errorText }) =>
  text === OMITTED || errorText === OMITTED || errorText === OMITTED_OUTPUT;

/** @type {(one: unknown, other: unknown) => boolean} */
const isEqual = (one, other) => JSON.stringify(one) === JSON.stringify(other);

/**
 * Returns whether the room's version is the page's, less whatever the room could not store.
 * @param {UIMessage} ofRoom
 * @param {UIMessage} ofPage
 */
function isAbridged(ofRoom, ofPage) {
  const stored = ofRoom.parts.filter((part) => !isPlaceholder(part));
  if (ofRoom.role === "user") {
    const isOnPage = (/** @type {unknown} */ part) =>
      ofPage.parts.some((own) => isEqual(own, part) || isUpload(part, own));
    return stored.every(isOnPage);
  }
  const isUnfinished = (/** @type {any} */ part) => part.state === "streaming" || isWaiting(part);
  const isWhole = !ofPage.parts.some((part) => isPlaceholder(part) || isUnfinished(part));
  return isWhole && stored.length < ofRoom.parts.length && stored.length <= ofPage.parts.length;
}

/**
 * Returns whether a part of the room is the uploaded copy of a file that the page has inline.
 * @param {any} part
 * @param {any} own
 */
const isUpload = (part, own) =>
  part.type === "file" &&
  own.url?.startsWith("data:") &&
  !part.url.startsWith("data:") &&
  isEqual([part.mediaType, part.filename], [own.mediaType, own.filename]);

/**
 * Returns whether another member has stored a different message under the ID of one of the app's.
 * @param {Entry} entry
 * @param {readonly UIMessage[]} messages
 */
export function isImpostor({ message, isOwn, status }, messages) {
  if (status !== "new" || isOwn || message.role !== "user") return false;
  const ofPage = messages.find(({ id }) => id === message.id);
  // A message with an origin came from the room, whose tree has already checked its author.
  return Boolean(ofPage && !originOf(ofPage) && !isEqual(ofPage.parts, message.parts));
}

/**
 * Returns the room's version of a message, except where the page knows more.
 * @param {UIMessage} ofPage
 * @param {UIMessage} ofRoom
 * @returns {UIMessage}
 */
function combine(ofPage, ofRoom) {
  if (ofRoom.role === "assistant" && ofPage.parts.length > ofRoom.parts.length) return ofPage;
  const parts = ofRoom.parts.map((/** @type {any} */ part, index) => {
    const own = /** @type {any} */ (ofPage.parts[index]);
    if (!own) return part;
    const isOmitted = (isPlaceholder(part) && !isWaiting(own)) || isUpload(part, own);
    const isBehind = part.state === "streaming" && own.text?.startsWith(part.text);
    if (isOmitted || isBehind) return own;
    // The room learns of an approval or output only when `useChat` sends it.
    const copy = isWaiting(part) && copyOf(part, ofPage.parts);
    if (!copy || !decisionOf(part, copy)) return part;
    return { ...copy, providerExecuted: part.providerExecuted };
  });
  return { ...ofRoom, parts };
}

/**
 * Adds the turns that the page lacks.
 * @param {UIMessage[]} messages
 * @param {Update} update
 */
function addMissing(messages, { entries, follows, isFirst }) {
  const list = [...messages];
  /** @type {Set<unknown>} */
  const listed = new Set(list.map(({ id }) => id));
  /** For each entry, the first later one that the page has. @type {(Entry | undefined)[]} */
  const nextShared = Array(entries.length);
  for (let position = entries.length - 1; position > 0; position -= 1) {
    const entry = entries[position];
    nextShared[position - 1] = listed.has(entry.message.id) ? entry : nextShared[position];
  }
  /** @type {Set<unknown>} The turns of a branch that the app has left. */
  const left = new Set();
  /** @type {Set<unknown>} */
  const added = new Set();
  /** The index of the last turn that was found or added. */
  let previous = -1;
  /** Searches from `previous` first, because both lists are mostly in the same order. */
  const indexOf = (/** @type {unknown} */ id) => {
    if (!listed.has(id)) return -1;
    for (let index = Math.max(previous, 0); index < list.length; index += 1) {
      if (list[index].id === id) return index;
    }
    return list.findLastIndex((message) => message.id === id);
  };
  for (const [position, { message, parentId, isOwn, status }] of entries.entries()) {
    const index = indexOf(message.id);
    if (index >= 0) {
      previous = index;
      continue;
    }
    const parent = indexOf(parentId);
    const after = Math.max(previous, parent);
    const next = nextShared[position];
    // The page has a different message in this turn's place. Another user's turn is never a branch.
    const isFork = isOwn && parent === after && parent + 1 < list.length && !added.has(parentId);

    if (follows) {
      // Switch branches. On the first load, a turn without a parent keeps the app's history.
      const isPlaced = parent >= 0 || (parentId === null && !isFirst);
      if (isFork && isPlaced && !next) {
        for (const { id } of list.splice(parent + 1)) listed.delete(id);
      }
    } else if (status !== "new") {
      // The app has removed this turn.
      left.add(message.id);
      continue;
    } else if ((isFork && parent >= 0) || (isOwn && left.has(parentId))) {
      left.add(message.id);
      continue;
    }

    if (!next) previous = list.length;
    else previous = after >= 0 ? after + 1 : indexOf(next.message.id);
    list.splice(previous, 0, message);
    listed.add(message.id);
    added.add(message.id);
  }
  return list;
}

/**
 * Returns whether a message that no longer yields a turn has been removed on purpose. That takes
 * evidence, because a message also disappears if it expires, is evicted from the loaded window, or
 * is lost with its room. Those remove only the oldest or the newest messages of an epoch.
 * @param {Stored} message
 * @param {readonly Stored[]} loaded
 */
export function isDeleted(message, loaded) {
  // A deletion leaves a tombstone.
  if (loaded.some((other) => keyOf(other) === keyOf(message))) return true;
  // Erasing a user leaves a gap.
  const offset = Number(message.offset);
  const ofEpoch = loaded.filter(({ epoch }) => epoch === message.epoch);
  const offsets = ofEpoch.map((other) => other.offset);
  return Number(offsets[0]) < offset && offset < Number(offsets.at(-1));
}
