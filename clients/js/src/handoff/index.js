// Entry point of `ringpost/handoff`, for Node.js only.

import { hash, timingSafeEqual } from "node:crypto";
import { buffer } from "node:stream/consumers";

import { secretsOf } from "../secrets.js";

/** @import { IncomingMessage } from "node:http" */
/** @import * as Api from "../../handoff.d.ts" */
/** @typedef {{ status: number, body?: Api.State }} Answer */

/**
 * Compares digests, because `timingSafeEqual` needs equal lengths.
 * @param {string} given
 * @param {string} expected
 */
const matches = (given, expected) =>
  timingSafeEqual(hash("sha256", given, "buffer"), hash("sha256", expected, "buffer"));

/**
 * Returns `undefined` if the key is not UTF-8.
 * @param {string} header
 */
function decodeKey(header) {
  try {
    return decodeURIComponent(header);
  } catch {
    return undefined;
  }
}

/** @type {typeof Api.createHandoff} */
export function createHandoff({ release, restore, secret }) {
  /** @type {Map<string, Promise<Answer>>} The last call of each key that has one in progress. */
  const calls = new Map();

  /**
   * A node whose PUT breaks sends a DELETE. If that overtook `restore`, the key would stay loaded.
   * @param {string} key
   * @param {() => Promise<Answer>} call
   */
  async function inTurn(key, call) {
    const turn = calls.get(key)?.then(call, call) ?? call();
    calls.set(key, turn);
    try {
      return await turn;
    } finally {
      if (calls.get(key) === turn) calls.delete(key);
    }
  }

  /** @param {string} key */
  async function give(key) {
    const body = await release(key);
    if (body == null) return { status: 204 };
    if (typeof body === "string" || ArrayBuffer.isView(body)) return { status: 200, body };
    throw new TypeError("release must return a Uint8Array, a string or nothing");
  }

  /**
   * The body has no limit, because a state that is too large to move comes back this way.
   * @param {string} key
   * @param {IncomingMessage} request
   */
  async function take(key, request) {
    if (!restore) throw new TypeError("a state has arrived, but there is no restore function");
    // What a parser leaves behind would pass for an empty state.
    if (request.readableDidRead) throw new Error("the handoff route must precede body parsers");
    await restore(key, await buffer(request));
    return { status: 204 };
  }

  /**
   * @param {IncomingMessage} request
   * @returns {Promise<Answer>}
   */
  async function answer(request) {
    const { method, headers } = request;
    const [expected, second] = secretsOf(secret ?? process.env.RINGPOST_HANDOFF_SECRET);
    if (!expected) return { status: 403, body: "RINGPOST_HANDOFF_SECRET is not set" };
    if (second) return { status: 403, body: "RINGPOST_HANDOFF_SECRET has more than one secret" };
    if (!matches(headers.authorization ?? "", `Bearer ${expected}`)) return { status: 403 };
    if (method !== "DELETE" && method !== "PUT") return { status: 405 };
    const header = headers["ringpost-key"];
    if (!header) return { status: 400 };
    const key = decodeKey(String(header));
    // Any client can make up a key that no room can be named after. Refusing it would pin it here.
    if (key === undefined) return { status: method === "DELETE" ? 204 : 400 };
    return inTurn(key, () => (method === "DELETE" ? give(key) : take(key, request)));
  }

  return async (request, response) => {
    const { status, body } = await answer(request).catch((error) => {
      console.error("ringpost: the handoff of %s failed:", request.headers["ringpost-key"], error);
      return /** @type {Answer} */ ({ status: 500 });
    });
    response.statusCode = status;
    if (status === 200) response.setHeader("Content-Type", "application/octet-stream");
    if (status === 405) response.setHeader("Allow", "DELETE, PUT");
    response.end(body);
  };
}
