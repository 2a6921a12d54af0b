// The state of one connection, from the `/locate` request until it closes.

import { hostOf } from "./urls.js";

/** @typedef {import("./errors.js").RingpostError} RingpostError */

export class Link {
  /** The current target, updated by redirects. */
  url;
  /** Number of redirects so far, counting the `/locate` response as one. */
  redirects = 0;
  /**
   * Whether the URL came from `/locate`. `undefined` while that request is pending.
   * @type {boolean | undefined}
   */
  located = false;
  /** Deadline for the `welcome` or, after a move, for closing this connection. */
  deadline = 0;
  /** After a move, the earliest time at which to close this connection. */
  notBefore = 0;
  /** When the `welcome` arrived, or 0. */
  connectedAt = 0;
  /**
   * An `error` frame received instead of the `welcome`. The close code that follows determines
   * whether to reconnect.
   * @type {RingpostError | undefined}
   */
  rejection;
  /**
   * How long the node asked us to wait before retrying, should this attempt fail.
   * @type {number | undefined}
   */
  retryAfterMs;
  /**
   * Set once the `welcome` has arrived.
   * @type {import("./heartbeat.js").Heartbeat | undefined}
   */
  heartbeat;
  /** The largest frame that the node accepts. */
  bytesMax = Infinity;
  /** How long the node deduplicates retried changes. */
  dedupeMs = Infinity;
  /**
   * The time, target and reason of a scheduled move to another node.
   * @type {{at: number, url?: string, reason: string} | undefined}
   */
  pendingMove;
  /** The node has announced that it will close this connection. */
  isEnding = false;

  // The remaining fields belong to the shell (shell.js).
  /** @type {any} */
  socket;
  abort = new AbortController();
  /** @type {string | undefined} */
  token;

  /**
   * @param {string} url
   * @param {"connect" | "rejected"} [reason] why the client needs a token
   */
  constructor(url, reason = "connect") {
    this.url = url;
    this.reason = reason;
  }

  /**
   * The host, for use in error messages. They must not include the query, which may contain
   * secrets.
   */
  get host() {
    return hostOf(this.url);
  }
}
