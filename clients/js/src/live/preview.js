// Cuts a live message down to a preview, like the `last` that nodes put into the room list.

import { byteLength } from "../wire.js";

/** Maximum size of a preview's body, as JSON. */
const BYTES_MAX = 512;
/** These fields of an object are kept first. A part's text is unreadable without its type and id. */
const FIRST_FIELDS = ["type", "id", "text", "parts"];

/** @param {unknown} value */
const sizeOf = (value) => byteLength(JSON.stringify(value) ?? "");

/** Returns the message itself if its body is small enough. @template {{body: any}} T @param {T} message @returns {T} */
export function previewOf(message) {
  if (sizeOf(message.body) <= BYTES_MAX) return message;
  return { ...message, body: cut(message.body, BYTES_MAX), truncated: true };
}

/**
 * Returns a value of the same shape whose JSON has at most `bytes`, or `undefined` if none fits.
 * @param {any} value @param {number} bytes @returns {any}
 */
function cut(value, bytes) {
  if (sizeOf(value) <= bytes) return value;
  // Quotes or brackets take two bytes.
  if ((bytes -= 2) < 0) return undefined;
  if (typeof value === "string") {
    let text = "";
    for (const character of value) {
      if ((bytes -= sizeOf(character) - 2) < 0) break;
      text += character;
    }
    return text;
  }
  if (!value || typeof value !== "object") return undefined;
  const isList = Array.isArray(value);
  const kept = [];
  for (const [key, item] of isList ? textFirst(value).entries() : fieldsOf(value)) {
    if (!isList) bytes -= sizeOf(key) + 1;
    const short = cut(item, bytes);
    if (short !== undefined) kept.push([key, short]);
    if (short !== item) break;
    bytes -= sizeOf(item) + 1;
  }
  return isList ? kept.map(([, item]) => item) : Object.fromEntries(kept);
}

/** Returns only the text parts if there are any, because reasoning and tool calls precede them. @param {any[]} parts */
function textFirst(parts) {
  const texts = parts.filter((part) => ["text", "text-start", "text-delta"].includes(part?.type));
  // A part may carry large metadata of the model's provider.
  return texts.length ? texts.map(({ type, id, text }) => JSON.parse(JSON.stringify({ type, id, text }))) : parts;
}

/** Returns an object's entries in the order of their importance. @param {Record<string, any>} object */
function fieldsOf(object) {
  const keys = new Set([...FIRST_FIELDS.filter((key) => key in object), ...Object.keys(object)]);
  return [...keys].map((key) => [key, object[key]]);
}
