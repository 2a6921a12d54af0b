// Errors of connections and requests.

/** Error codes for close codes after which the client does not reconnect. */
export const CLOSE_NAMES = /** @type {Record<number, Code>} */ ({
  4500: "bad_request",
  4501: "unauthorized",
  4503: "not_allowed",
  4509: "session_limit",
  4510: "disconnected",
  4511: "replaced",
});

/** @typedef {import("../index.d.ts").RingpostError} Api */
/** @typedef {import("../index.d.ts").ErrorCode} Code */

/**
 * A request that failed, or the reason why there is no connection.
 * @implements {Api}
 */
export class RingpostError extends Error {
  name = "RingpostError";
  retry = false;
  definite = true;
  /** @type {number | undefined} */
  closeCode;
  /** @type {number | undefined} */
  retryAfterMs;
  /** @type {Api["state"]} */
  state;

  /**
   * @param {Code} code
   * @param {string} message
   * @param {{retry?: boolean, definite?: boolean, closeCode?: number, retryAfterMs?: number, state?: Api["state"]}} [more]
   */
  constructor(code, message, more) {
    super(message);
    this.code = code;
    Object.assign(this, more);
  }
}

/** Returns the error in an `error` message or a failed receipt. @param {any} said */
export const refusal = ({ code = "unknown", message = "no reason given", retry = false, retry_after_ms: retryAfterMs, state } = {}) =>
  new RingpostError(code, message, { retry, retryAfterMs, state, definite: code !== "unknown" });

/**
 * Returns the error for a closed connection. Code 1006 means that it broke or was never opened.
 * @param {import("./link.js").Link} link @param {number} closeCode @param {string} reason
 */
export function closedError({ host, since }, closeCode, reason) {
  const isBroken = closeCode === 1006;
  // Browsers do not tell scripts why a handshake failed.
  const unreachable = `${host} cannot be reached: ${reason || "it is down, or refuses this page"}`;
  const message = isBroken && !since ? unreachable : `${host} closed with ${closeCode} ${reason}`;
  const code = CLOSE_NAMES[closeCode] ?? (isBroken ? "broken" : "closed");
  return new RingpostError(code, message, { closeCode, retry: isReconnect(closeCode) });
}

/** @param {{host: string}} link @param {string} what a verb phrase with the node as its subject */
export const broken = ({ host }, what) => new RingpostError("broken", `${host} ${what}`, { retry: true });

/**
 * The error of a request whose connection was lost before the reply. The request may have succeeded, so a call must
 * not be repeated.
 * @param {RingpostError} cause @param {string} kind the type of the request
 */
export const outcomeUnknown = ({ message }, kind) => refusal({ message: `perhaps delivered: ${message}`, retry: kind !== "call" });

/**
 * Returns whether the client reconnects after this close code. A gateway can send any standard
 * code, so only Ringpost's own codes from 4500 on are final.
 * @param {number} code
 */
export const isReconnect = (code) => code < 4500;
