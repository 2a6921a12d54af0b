// Tells the backend where a request belongs in the chat, if the app's body does not.

import { parse } from "./request.js";

/** @import { RoomTransportOptions } from "../../ai.d.ts" */
/** @import { SendOptions } from "./exchange.js" */
/** @import { Hint } from "./request.js" */
/** @import { Transport } from "./transport.js" */

/**
 * Returns settings that add the field `ringpost` to a body that would be misread without it.
 * @param {RoomTransportOptions} settings
 * @param {Transport} transport
 * @param {SendOptions} options
 * @returns {RoomTransportOptions}
 */
export function withHint(settings, transport, { trigger, messageId, messages }) {
  const ids = messages.map(({ id }) => id);
  const parent = ids.at(-2) ?? parentOfFirst(transport);
  /** @type {Hint} */
  const hint = { trigger, messageId, last: ids.at(-1), parent };
  const isNew = trigger === "submit-message" && !messageId;
  const mayHaveHistory = isNew && !parent && transport.store.snapshot().status === "loading";
  return {
    ...settings,
    async prepareSendMessagesRequest(request) {
      const prepared = await settings.prepareSendMessagesRequest?.(request);
      const standard = { ...request.body, id: request.id, messages, trigger, messageId };
      const body = prepared?.body ?? standard;
      if (mayHaveHistory && !("messages" in body)) hint.parent = undefined;
      hint.base = baseOf(ids, "messages" in body || "message" in body, transport);
      const hinted = { ...body, ringpost: hint };
      return { ...prepared, body: meaningOf(body) === meaningOf(hinted) ? body : hinted };
    },
  };
}

/** @param {object} body */
function meaningOf(body) {
  try {
    const { message, ...rest } = parse(body);
    return JSON.stringify([message.id, rest]);
  } catch {
    return undefined;
  }
}

/**
 * Returns the ID of the message before the page's first, if the page has not loaded the beginning.
 * @param {Transport} transport
 */
function parentOfFirst(transport) {
  if (!transport.store.snapshot().hasOlder) return null;
  return transport.tree().turns.get(transport.firstId ?? "")?.parentId ?? null;
}

/**
 * Returns `Hint.base`. An edit of a message that only the app has names a parent that the room does
 * not know, so it would follow the very turns that it replaces.
 * @param {string[]} ids the page's messages
 * @param {boolean} hasPrompt whether the last of them will be stored
 * @param {Transport} transport
 */
function baseOf(ids, hasPrompt, transport) {
  const { turns, path } = transport.tree();
  const index = ids.findLastIndex((id) => turns.has(id));
  if (index >= ids.length - (hasPrompt ? 2 : 1)) return undefined;
  const later = path.slice(path.findIndex(({ id }) => id === ids[index]) + 1);
  // A response alone proves nothing, because the app may have saved it under another ID.
  const hasLeft = later.some(({ header, parentId }) => !header || !ids.includes(parentId ?? ""));
  return hasLeft ? (ids[index] ?? null) : undefined;
}
