// Stores a user's request and opens its response.
//
// The response's ID is the lock on the turn. It derives from the request, and a room accepts an ID
// only once. Of all copies of a request, at any number of backends, one therefore calls the model.

import { fitRequest, requestFits } from "./fit.js";
import { loadOne } from "./history.js";
import { ALREADY_CLAIMED, approvalsIn, decisionsIn, NOT_ALLOWED, Rejection } from "./request.js";
import { headerOf, partsOf } from "./turns.js";

/** @import { Backend } from "../../backend.d.ts" */
/** @import { Request } from "./request.js" */
/** @import { Settings } from "./relay.js" */
/** @import { Header, Stored } from "./turns.js" */

/** A retry makes two requests per earlier failure. Beyond this many, it is not deduplicated. */
const ATTEMPTS_MAX = 10;

/**
 * Rejects unless the user may write in the room. Storing the request checks that too, so this is
 * only needed before costly work.
 * @param {Backend} backend
 * @param {Settings} settings
 * @param {AbortSignal} [signal]
 */
export async function authorize(backend, { user, room }, signal) {
  // Cancelling a message that does not exist needs the permission, and changes nothing.
  const probe = { from: user, to: { room }, target: crypto.randomUUID(), as_user: true };
  await backend.send({ ...probe, type: "cancel" }, { signal }).catch((error) => {
    if (error?.code !== "not_found") throw error;
  });
}

/** @param {Settings} settings */
export function checkUser({ user, assistant }) {
  if (!user || user === assistant) throw new Rejection(403, NOT_ALLOWED);
}

/** One call's attempt to claim a turn. */
export class Claim {
  #backend;
  #request;
  #settings;
  #continued;
  #run = crypto.randomUUID();
  /** @type {Promise<object> | undefined} */
  #body;

  /**
   * @param {Backend} backend
   * @param {Request} request
   * @param {Settings} settings
   * @param {{parts: any[]}} [stored] the room's version of the response that the request continues.
   *   Without it, the lock derives from the client's version.
   */
  constructor(backend, request, settings, stored) {
    this.#continued = request.isContinuation ? (stored ?? request.message) : undefined;
    this.#backend = backend;
    this.#request = request;
    this.#settings = settings;
  }

  /** Whether `store` has to shrink the request, which can mean uploading its files. */
  get isOversized() {
    return !requestFits(this.#fullBody(), this.#settings);
  }

  /** Returns the body of the user's message in the room. */
  body() {
    return (this.#body ??= fitRequest(this.#fullBody(), this.#settings));
  }

  #fullBody() {
    const { message, parent, base, isContinuation } = this.#request;
    const { id, parts, metadata, role, ...rest } = message;
    const extra = Object.keys(rest).length ? rest : undefined;
    // A regeneration may follow a greeting. The user must not become its author.
    const written = role === "assistant" ? [] : partsOf(message);
    const prompt = { id, parent, base, parts: written, metadata, extra };
    return isContinuation ? { continues: id, decisions: decisionsIn(parts) } : prompt;
  }

  /**
   * Stores the request with the user's permissions, and returns its ID in the room.
   * @param {AbortSignal} [signal]
   */
  async store(signal) {
    const { user, room } = this.#settings;
    const { isContinuation, isRegeneration } = this.#request;
    const id = isContinuation ? this.#run : await this.#key();
    const message = { from: user, to: { room }, id, body: await this.body() };
    const silent = isContinuation || isRegeneration;
    await this.#backend.send({ ...message, silent, as_user: true }, { signal });
    return id;
  }

  /**
   * Opens the response, and returns its ID in the room.
   * @param {string} request the result of `store`
   * @param {AbortSignal} [signal]
   * @throws {Rejection} 409 if another call has claimed the turn
   */
  async open(request, signal) {
    const { user, room, assistant, timeoutS } = this.#settings;
    const { message, isContinuation, base, regenerates } = this.#request;
    const after = { parent: message.id, base, regenerates };
    const place = isContinuation ? { continues: message.id } : after;
    /** @type {Header} */
    const header = { type: "ringpost-answer", askedBy: user, request, run: this.#run, ...place };
    const opening = { from: assistant, to: { room }, body: [header], timeout_s: timeoutS };
    const send = (/** @type {string} */ id) =>
      this.#backend.send({ ...opening, id, open: true }, { signal });

    let id = await this.#key();
    for (let attempt = 1; (await send(id)).duplicate; attempt += 1) {
      // The turn is taken, so the model must not start even if this read fails.
      const other = await loadOne(this.#backend, room, { from: assistant, id }).catch(() => {});
      const { run, askedBy = user } = (other && headerOf(other)) ?? {};
      // The message may be our own, whose receipt was lost.
      if (run === this.#run) break;
      if (askedBy !== user) throw new Rejection(409, "Another member has already decided this.");
      if (!other || !hasFailed(other) || this.#approvals().length) {
        throw new Rejection(409, ALREADY_CLAIMED);
      }
      // Retries of a failed response compete for the next ID.
      id = attempt < ATTEMPTS_MAX ? await digest([id]) : this.#run;
    }
    return id;
  }

  #approvals() {
    return this.#continued ? approvalsIn(this.#continued.parts) : [];
  }

  /** Two edits or regenerations can have equal bodies, so those are never duplicates. */
  async #key() {
    const { message, isNew } = this.#request;
    if (this.#continued) {
      const approvals = this.#approvals();
      return digest([message.id, approvals.length ? approvals : this.#continued.parts.length]);
    }
    return isNew ? digest([this.#settings.user, message.id, message.parts]) : this.#run;
  }
}

/** @param {Stored} response */
function hasFailed({ body, state }) {
  if (state === "cancelled" || state === "timed_out") return true;
  return Array.isArray(body) && body.some(({ type }) => type === "error" || type === "abort");
}

/**
 * Returns 128 bits of a hash, in hex.
 * @param {unknown[]} values
 */
async function digest(values) {
  const bytes = new TextEncoder().encode(JSON.stringify(values));
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", bytes), 0, 16);
  return Array.from(hash, (byte) => byte.toString(16).padStart(2, "0")).join("");
}
