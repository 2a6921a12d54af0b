// Cuts a live message down to a preview, in the forms that nodes use for `last` (docs/reference/client-protocol.md).

import { byteLength } from "../wire.js";

/** Maximum size of a preview's body, as JSON. */
const BYTES_MAX = 512;
/** An object keeps its other fields if its `text` starts within this many bytes. */
const EARLY_TEXT_BYTES = 128;

/** @param {unknown} value */
const sizeOf = (value) => byteLength(JSON.stringify(value) ?? "");

/** Returns the message itself if its body is small enough. @template {{body: any}} T @param {T} message @returns {T} */
export function previewOf(message) {
  if (sizeOf(message.body) <= BYTES_MAX) return message;
  return { ...message, body: cut(excerptOf(message.body), BYTES_MAX), truncated: true };
}

/**
 * Returns the start of a value, with at most `bytes` of JSON, or `undefined` if nothing fits.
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
  for (const [key, item] of Object.entries(value)) {
    if (!isList) bytes -= sizeOf(key) + 1;
    const short = cut(item, bytes);
    if (short !== undefined) kept.push([key, short]);
    if (short !== item) break;
    bytes -= sizeOf(item) + 1;
  }
  return isList ? kept.map(([, item]) => item) : Object.fromEntries(kept);
}

/** Reduces a body to its text, if that may come too late for a preview. @param {any} body */
function excerptOf(body) {
  const parts = body.parts ?? body;
  const text = Array.isArray(parts) && textOfParts(parts);
  if (text) return parts === body ? [{ type: "text", text }] : { parts: [{ type: "text", text }] };
  if (!body.text || typeof body.text !== "string") return body;
  const start = JSON.stringify(body).indexOf(`"text":${JSON.stringify(body.text)}`);
  return start < EARLY_TEXT_BYTES ? body : { text: body.text };
}

/** Joins the text parts, without the steps that were reset. @param {any[]} parts */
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
