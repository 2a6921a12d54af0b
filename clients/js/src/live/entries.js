// Applies changes to messages.

import { untyped } from "../wire.js";

/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("./view.js").Frame} Frame */

/** Nodes name this many users of a reaction, and in a page also its reader. */
export const REACTED_MAX = 20;

/** Returns whether a frame is a stored message or a change. @param {Frame} frame */
export const isEntry = ({ type, epoch }) => epoch !== undefined && ["message", "changed", "appended", "reacted"].includes(type);

/** Returns whether the node reports that frames are missing: those of a room, or without one, events. @param {Frame} frame */
export const isLoss = ({ type, code }) => type === "error" && code === "unknown";

/** @type {typeof import("../../live.d.ts").keyOf} */
export const keyOf = ({ from, id }) => JSON.stringify([from, id]);

/** Returns the key of the message that a change is about. @param {Frame} change */
export const targetOf = ({ message, author, from, target }) => keyOf(message ?? { from: author ?? from, id: target });

/** Returns a message's reaction. Its name is a user's text, and may be `constructor`. @param {Pick<SentMessage, "reactions"> | undefined} message @param {string} name */
export const reactionOf = ({ reactions = {} } = {}, name) => (Object.hasOwn(reactions, name) ? reactions[name] : undefined);

/**
 * Returns a node's message as a snapshot shows it to a user.
 * @param {any} said @param {string} user
 * @param {SentMessage} [before] the message before a live `changed`, which may not name the user among many others
 * @returns {SentMessage}
 */
export function shownTo(said, user, before) {
  const message = untyped(said);
  if (!message.reactions) return message;
  const reactions = Object.entries(message.reactions).map(([name, { count, users }]) => {
    const isLeftOut = reactionOf(before, name)?.mine && count > users.length && !users.includes(user);
    return [name, { count, users: isLeftOut ? [...users, user] : users, mine: isLeftOut || users.includes(user) }];
  });
  return { ...message, reactions: Object.fromEntries(reactions) };
}

/** Returns a message as it is after a change. @param {SentMessage} before @param {Frame} change @param {string} user @returns {SentMessage} */
export function changed(before, change, user) {
  const { message, name, parts = [], text = "" } = change;
  if (message) return shownTo(message, user, before);
  if (name !== undefined) return reacted(before, change, user);
  // The text belongs behind the part that was cut off.
  if (before.truncated) return before;
  if (typeof before.body === "string") return { ...before, body: before.body + text };
  const body = [...before.body, ...parts];
  if (text) body.push({ ...body.at(-1), text: body.pop().text + text });
  return { ...before, body };
}

/**
 * Returns a message as it will be after the user's own unconfirmed reaction.
 * @param {SentMessage} message @param {import("../../storage.d.ts").SavedReaction} reaction
 */
export function withReaction(message, { from, name, on }) {
  const { count = 0, mine = false } = reactionOf(message, name) ?? {};
  if (mine === on || message.state === "deleted") return message;
  return reacted(message, { type: "reacted", from, name, on, count: count + (on ? 1 : -1) }, from);
}

/** @param {SentMessage} before @param {Frame} change @param {string} user @returns {SentMessage} */
function reacted({ reactions, ...message }, { from, name, on, count }, user) {
  let users = reactionOf({ reactions }, name)?.users ?? [];
  if (!on) users = users.filter((other) => other !== from);
  else if (!users.includes(from) && (count <= REACTED_MAX || from === user)) users = [...users, from];
  const all = Object.entries({ ...reactions, [name]: { count, users, mine: users.includes(user) } }).filter(([, { count }]) => count);
  return all.length ? { ...message, reactions: Object.fromEntries(all) } : message;
}
