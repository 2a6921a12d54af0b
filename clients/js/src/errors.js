// `RingpostError`, and helpers that build one from protocol errors and close codes.

/** Maps final close codes, after which the client does not reconnect, to error codes. */
export const FINAL_CLOSE_CODES = /** @type {Record<number, Code>} */ ({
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
 * A request or connection error.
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
   * @param {{retry?: boolean, definite?: boolean, closeCode?: number, retryAfterMs?: number,
   *   state?: Api["state"]}} [details]
   */
  constructor(code, message, details) {
    super(message);
    this.code = code;
    Object.assign(this, details);
  }
}

/**
 * Builds an error from the protocol's error format, as used in `error` frames and failed receipts.
 * @param {any} fields
 */
export const errorFromWire = ({
  code = "unknown",
  message = "no reason given",
  retry = false,
  retry_after_ms: retryAfterMs,
  state,
} = {}) =>
  new RingpostError(code, message, { retry, retryAfterMs, state, definite: code !== "unknown" });

/**
 * Returns the error for a closed connection. Code 1006 means that the connection dropped or was
 * never established.
 * @param {import("./link.js").Link} link
 * @param {number} closeCode
 * @param {string} reason
 */
export function closedError({ host, connectedAt: connectedAt }, closeCode, reason) {
  const isBroken = closeCode === 1006;
  // Browsers do not expose why a handshake failed.
  const cause = reason || "it is down, or rejects this origin";
  const unreachable = `${host} cannot be reached: ${cause}`;
  const message =
    isBroken && !connectedAt ? unreachable : `${host} closed with ${closeCode} ${reason}`;
  const code = FINAL_CLOSE_CODES[closeCode] ?? (isBroken ? "broken" : "closed");
  return new RingpostError(code, message, { closeCode, retry: shouldReconnect(closeCode) });
}

/**
 * @param {{host: string}} link
 * @param {string} what a verb phrase with the node as its subject
 */
export const brokenError = ({ host }, what) =>
  new RingpostError("broken", `${host} ${what}`, { retry: true });

/**
 * Returns the error for a request whose connection was lost before the reply arrived. The request
 * may have succeeded, so a `call` must not be retried.
 * @param {RingpostError} cause
 * @param {string} kind the request type
 */
export const outcomeUnknown = ({ message }, kind) =>
  errorFromWire({ message: `possibly delivered: ${message}`, retry: kind !== "call" });

/**
 * Returns whether to reconnect after this close code. A gateway can send any standard code, so only
 * Ringpost's own codes (4500 and up) are final.
 * @param {number} code
 */
export const shouldReconnect = (code) => code < 4500;
