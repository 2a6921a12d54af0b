// Applies changes to messages.

import { untyped } from "../wire.js";

/** @typedef {import("../../index.d.ts").StoredMessage} StoredMessage */
/** @typedef {import("./view.js").Frame} Frame */

/** Returns whether a frame is a stored message or a change. @param {Frame} frame */
export const isEntry = ({ type, epoch }) => epoch !== undefined && ["message", "changed", "appended"].includes(type);

/** Returns whether the node reports that frames are missing: those of a room, or without one, events. @param {Frame} frame */
export const isLoss = ({ type, code }) => type === "error" && code === "unknown";

/** Returns what identifies a message in its room. @param {{from: string, id: string}} message */
export const keyOf = ({ from, id }) => JSON.stringify([from, id]);

/** Returns the key of the message that a change is about. @param {Frame} change */
export const targetOf = ({ message, from, target }) => keyOf(message ?? { from, id: target });

/** Returns a message as it is after a change. @param {StoredMessage} before @param {Frame} change @returns {StoredMessage} */
export function changed(before, { message, parts = [], text = "" }) {
  if (message) return untyped(message);
  // The text belongs behind the part that was cut off.
  if (before.truncated) return before;
  if (typeof before.body === "string") return { ...before, body: before.body + text };
  const body = [...before.body, ...parts];
  if (text) body.push({ ...body.at(-1), text: body.pop().text + text });
  return { ...before, body };
}
