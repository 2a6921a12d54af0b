// Reads a room through the HTTP API.

import { textOf } from "./chunks.js";
import { toPrompt } from "./prompt.js";
import { ASSISTANT, treeOf } from "./turns.js";

/** @import * as Api from "../../ai-backend.d.ts" */
/** @import { Backend } from "../../backend.d.ts" */
/** @import { Stored } from "./turns.js" */

/** The longest page that nodes allow. */
const PAGE_MAX = 1000;

/**
 * Returns the latest messages, oldest first.
 * @param {Backend} backend
 * @param {string} room
 * @param {string} [user] omit what is hidden from this user
 */
export async function loadStored(backend, room, messagesMax = 100, user = undefined) {
  /** @type {Stored[]} */
  const stored = [];
  /** @type {string | undefined} */
  let before;
  do {
    const limit = Math.min(messagesMax - stored.length, PAGE_MAX);
    const query = { limit, before, as_user: user };
    const { messages, more, recovered } = await backend.getRoomMessages(room, query);
    // The position is unknown by now, and the page has the latest messages again.
    if (before && recovered === false) break;
    stored.unshift(...messages);
    before = more && messages.length ? `${messages[0].epoch}:${messages[0].offset}` : undefined;
  } while (before && stored.length < messagesMax);
  return stored;
}

/** @param {Backend} backend @param {string} room @param {{from: string, id: string}} message */
export async function loadOne(backend, room, { from, id }) {
  try {
    return (await backend.getRoomMessages(room, { around_from: from, around_id: id, limit: 1 })).messages[0];
  } catch (error) {
    if (/** @type {any} */ (error).code !== "not_found") throw error;
  }
}

/** @type {typeof Api.loadMessages} */
export async function loadMessages(backend, room, options = {}) {
  const { assistant = ASSISTANT, messagesMax, user } = options;
  const stored = await loadStored(backend, room, messagesMax, user);
  return toPrompt(treeOf(stored, assistant).path, options);
}

/** @type {typeof Api.loadText} */
export async function loadText(backend, { stream, from, id, message_id = id, body, truncated }) {
  if (!truncated || !stream.startsWith("room:")) return textOf(body);
  return textOf((await loadOne(backend, stream.slice("room:".length), { from, id: message_id }))?.body);
}
