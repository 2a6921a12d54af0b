// Pure functions that classify frames and apply changes to messages.

import { withoutType } from "../wire.js";

/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("./view.js").Frame} Frame */

/** Nodes list at most this many users per reaction. History pages add the requesting user. */
export const REACTION_USERS_MAX = 20;

/**
 * Returns whether a frame is a stored message or a change.
 * @param {Frame} frame
 */
export const isEntry = ({ type, epoch }) =>
  epoch !== undefined && ["message", "changed", "appended", "reacted"].includes(type);

/**
 * Returns whether a frame reports lost frames, either for one room or, if it names no room, for the
 * whole connection.
 * @param {Frame} frame
 */
export const isLoss = ({ type, code }) => type === "error" && code === "unknown";

/** @type {typeof import("../../live.d.ts").keyOf} */
export const keyOf = ({ from, id }) => JSON.stringify([from, id]);

/**
 * Returns the key of the message that a change applies to.
 * @param {Frame} change
 */
export const targetOf = ({ message, author, from, target }) =>
  keyOf(message ?? { from: author ?? from, id: target });

/**
 * Looks up a reaction on a message. Names are user input, so inherited properties such as
 * `constructor` must not match.
 * @param {Pick<SentMessage, "reactions"> | undefined} message
 * @param {string} name
 */
export const reactionOf = ({ reactions = {} } = {}, name) =>
  Object.hasOwn(reactions, name) ? reactions[name] : undefined;

/**
 * Converts a message from a node to its snapshot form, adding `mine` to each reaction.
 * @param {any} raw
 * @param {string} user
 * @param {SentMessage} [before] the previous version, needed because a live `changed` may omit
 *   the user from a long list of reacting users
 * @returns {SentMessage}
 */
export function toSnapshot(raw, user, before) {
  const message = withoutType(raw);
  if (!message.reactions) return message;
  const reactions = Object.entries(message.reactions).map(([name, { count, users }]) => {
    const isOmitted =
      reactionOf(before, name)?.mine && count > users.length && !users.includes(user);
    return [
      name,
      {
        count,
        users: isOmitted ? [...users, user] : users,
        mine: isOmitted || users.includes(user),
      },
    ];
  });
  return { ...message, reactions: Object.fromEntries(reactions) };
}

/**
 * Returns a copy of a message with a change applied.
 * @param {SentMessage} before
 * @param {Frame} change
 * @param {string} user
 * @returns {SentMessage}
 */
export function applyChange(before, change, user) {
  const { message, name, parts = [], text = "" } = change;
  if (message) return toSnapshot(message, user, before);
  if (name !== undefined) return applyReaction(before, change, user);
  // The appended text belongs after the point where the preview was truncated.
  if (before.truncated) return before;
  if (typeof before.body === "string") return { ...before, body: before.body + text };
  const body = [...before.body, ...parts];
  if (text) body.push({ ...body.at(-1), text: body.pop().text + text });
  return { ...before, body };
}

/**
 * Optimistically applies one of the user's unconfirmed reactions to a message.
 * @param {SentMessage} message
 * @param {import("../../storage.d.ts").SavedReaction} reaction
 */
export function withReaction(message, { from, name, on }) {
  const { count = 0, mine = false } = reactionOf(message, name) ?? {};
  if (mine === on || message.state === "deleted") return message;
  return applyReaction(
    message,
    { type: "reacted", from, name, on, count: count + (on ? 1 : -1) },
    from,
  );
}

/**
 * @param {SentMessage} before
 * @param {Frame} change
 * @param {string} user
 * @returns {SentMessage}
 */
function applyReaction({ reactions, ...message }, { from, name, on, count }, user) {
  let users = reactionOf({ reactions }, name)?.users ?? [];
  if (!on) {
    users = users.filter((other) => other !== from);
  } else if (!users.includes(from) && (count <= REACTION_USERS_MAX || from === user)) {
    users = [...users, from];
  }
  const all = Object.entries({
    ...reactions,
    [name]: { count, users, mine: users.includes(user) },
  }).filter(([, { count }]) => count);
  return all.length ? { ...message, reactions: Object.fromEntries(all) } : message;
}
