// Truncates a live message to a preview, following the same rules that nodes use for a
// conversation's `last` message. See docs/reference/conversation-protocol.md.

import { byteLength } from "../wire.js";

/** Maximum JSON size of a preview's body. */
const BYTES_MAX = 512;
/** An object keeps its other fields if its `text` starts within this many bytes. */
const EARLY_TEXT_BYTES = 128;

/** @param {unknown} value */
const sizeOf = (value) => byteLength(JSON.stringify(value) ?? "");

/**
 * Returns a preview of a message, or the message itself if its body is small enough.
 * @template {{body: any}} T
 * @param {T} message
 * @returns {T}
 */
export function previewOf(message) {
  if (sizeOf(message.body) <= BYTES_MAX) return message;
  return { ...message, body: truncate(excerptOf(message.body), BYTES_MAX), truncated: true };
}

/**
 * Truncates a value to at most `bytes` of JSON. Returns `undefined` if nothing fits.
 * @param {any} value
 * @param {number} bytes
 * @returns {any}
 */
function truncate(value, bytes) {
  if (sizeOf(value) <= bytes) return value;
  // Reserve two bytes for the quotes or brackets.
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
  for (const [key, item] of Object.entries(value)) {
    if (!isList) bytes -= sizeOf(key) + 1;
    const truncated = truncate(item, bytes);
    if (truncated !== undefined) kept.push([key, truncated]);
    if (truncated !== item) break;
    bytes -= sizeOf(item) + 1;
  }
  return isList ? kept.map(([, item]) => item) : Object.fromEntries(kept);
}

/**
 * Reduces a body to its text, if other content could push the text out of the preview.
 * @param {any} body
 */
function excerptOf(body) {
  const parts = body.parts ?? body;
  const text = Array.isArray(parts) && textOfParts(parts);
  if (text) return parts === body ? [{ type: "text", text }] : { parts: [{ type: "text", text }] };
  if (!body.text || typeof body.text !== "string") return body;
  const start = JSON.stringify(body).indexOf(`"text":${JSON.stringify(body.text)}`);
  return start < EARLY_TEXT_BYTES ? body : { text: body.text };
}

/**
 * Concatenates the text parts, omitting steps that were reset.
 * @param {any[]} parts
 */
function textOfParts(parts) {
  let text = "";
  let stepStart = 0;
  let separator = "";
  for (const part of parts) {
    const type = part?.type ?? "text";
    if (type === "start-step") stepStart = text.length;
    if (type === "reset-step") text = text.slice(0, stepStart);
    if (type === "text" || type === "text-start") separator = "\n\n";
    else if (type !== "text-delta") continue;
    if (!part?.text || typeof part.text !== "string") continue;
    text += (text && separator) + part.text;
    separator = "";
  }
  return text;
}
