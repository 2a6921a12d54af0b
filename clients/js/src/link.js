// The state of one connection, from `/locate` to its end.

import { hostOf } from "./urls.js";

/** @typedef {import("./errors.js").RingpostError} RingpostError */

export class Link {
  /** The current target. Redirects change it. */
  url;
  /** Number of redirects so far, including the answer of `/locate`. */
  redirects = 0;
  /** Whether the URL comes from `/locate`. `undefined` until `/locate` has answered. @type {boolean | undefined} */
  located = false;
  /** Deadline for the `welcome`, and after a move for closing the old connection. */
  by = 0;
  /** The old connection is not closed before this time. */
  notBefore = 0;
  /** Time of the `welcome`, or 0. */
  since = 0;
  /**
   * An `error` in place of the `welcome`. The close code that follows says whether to reconnect.
   * @type {RingpostError | undefined}
   */
  rejected;
  /** If this attempt fails, the node wants no other for this time. @type {number | undefined} */
  retryAfterMs;
  /** Present from the `welcome` on. @type {import("./heartbeat.js").Heartbeat | undefined} */
  heartbeat;
  /** Maximum size of a message to the node. */
  bytesMax = Infinity;
  /** The time for which the node recognises the repeat of a change. */
  dedupeMs = Infinity;
  /** Target, reason and time of a pending move. @type {{at: number, url: string, reason: string} | undefined} */
  moving;

  // Used by the shell.
  /** @type {any} */
  socket;
  abort = new AbortController();
  /** @type {string | undefined} */
  token;

  /** @param {string} url @param {"connect" | "refused"} [reason] why the client needs a token */
  constructor(url, reason = "connect") {
    this.url = url;
    this.reason = reason;
  }

  /** The host for error messages. They must not contain the query, which may have secrets. */
  get host() {
    return hostOf(this.url);
  }
}
