// Helpers for the JSON wire protocol.

import { RingpostError } from "./errors.js";

/**
 * Returns the room that a message belongs to, if any.
 * @param {{stream: string}} message
 */
export function roomOf({ stream }) {
  return stream.startsWith("room:") ? stream.slice(5) : undefined;
}

/**
 * Strips `type` from a frame before it is passed to the application.
 * @param {any} frame
 * @returns {any}
 */
export function withoutType({ type, ...fields }) {
  return fields;
}

let idCount = 0;

/** Returns a unique ID with 128 random bits. */
export function newId() {
  if (typeof globalThis.crypto?.getRandomValues === "function") {
    return crypto.getRandomValues(new Uint32Array(4)).join("-");
  }
  // React Native has no `crypto`. IDs need not be secret, but `Math.random` may be poorly seeded,
  // so mix in the time and a counter.
  const words = Array.from({ length: 4 }, () => Math.floor(Math.random() * 2 ** 32));
  return [...words, Date.now(), ++idCount].map((word) => word.toString(36)).join("-");
}

const ID_BYTES_MAX = 64;

/**
 * Throws unless `id` is a valid request ID.
 * @param {unknown} id
 */
export function checkId(id) {
  if (typeof id !== "string" || !id || byteLength(id) > ID_BYTES_MAX) {
    throw new RingpostError("bad_request", "id must be a string of 1 to 64 bytes");
  }
}

/** @param {object} message */
export function toJson(message) {
  try {
    return JSON.stringify(message);
  } catch (error) {
    throw new RingpostError("bad_request", `not JSON: ${error}`);
  }
}

/**
 * Returns a string's UTF-8 length. Avoids `TextEncoder`, which jsdom and older React Native lack.
 * @param {string} text
 */
export function byteLength(text) {
  let bytes = 0;
  for (let index = 0; index < text.length; index += 1) {
    const point = /** @type {number} */ (text.codePointAt(index));
    bytes += point < 0x80 ? 1 : point < 0x800 ? 2 : point < 0x10000 ? 3 : 4;
    if (point >= 0x10000) index += 1;
  }
  return bytes;
}

/**
 * Removes an entry and returns it.
 * @template T
 * @param {Map<string, T>} map
 * @param {string} key
 */
export function take(map, key) {
  const value = map.get(key);
  map.delete(key);
  return value;
}
