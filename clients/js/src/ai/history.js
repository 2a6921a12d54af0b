// Reads a room through the HTTP API.

import { textOf } from "./chunks.js";
import { ASSISTANT, originOf, toMessage, turnsOf } from "./turns.js";

/** @import * as Api from "../../ai-backend.d.ts" */
/** @import { Backend } from "../../backend.d.ts" */
/** @import { Stored, Turn } from "./turns.js" */

/** The longest page that nodes allow. */
const PAGE_MAX = 1000;

/** Returns the latest messages, the oldest first. @param {Backend} backend @param {string} room */
export async function loadStored(backend, room, messagesMax = 100) {
  /** @type {Stored[]} */
  const stored = [];
  /** @type {string | undefined} */
  let before;
  do {
    const limit = Math.min(messagesMax - stored.length, PAGE_MAX);
    const { messages, more, recovered } = await backend.getRoomMessages(room, { limit, before });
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

/** Returns turns as the past of a prompt. An answer that is still open counts as stopped. @param {Turn[]} turns */
export async function toPrompt(turns) {
  const messages = [];
  for (const turn of turns) {
    const last = turn.last.state === "open" ? { ...turn.last, state: "cancelled" } : turn.last;
    const message = await toMessage({ ...turn, last }, false);
    if (originOf(message)?.state) {
      // Providers refuse empty text, and reasoning that leads to nothing.
      message.parts = message.parts.filter((part) => part.type !== "text" || part.text.trim());
      while (["reasoning", "step-start"].includes(message.parts.at(-1)?.type ?? "")) message.parts.pop();
    }
    if (message.parts.length) messages.push(message);
  }
  return messages;
}

/** @type {typeof Api.loadMessages} */
export async function loadMessages(backend, room, { assistant = ASSISTANT, messagesMax } = {}) {
  return toPrompt(turnsOf(await loadStored(backend, room, messagesMax), { assistant }));
}

/** @type {typeof Api.loadText} */
export async function loadText(backend, { stream, from, id, message_id = id, body, truncated }) {
  if (!truncated || !stream.startsWith("room:")) return textOf(body);
  return textOf((await loadOne(backend, stream.slice("room:".length), { from, id: message_id }))?.body);
}
