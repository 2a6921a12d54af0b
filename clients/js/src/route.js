// Chooses which configured node to try next, and when. Nodes are tried in *rounds* of one attempt
// each, with a backoff delay between rounds.

import { createBackoff } from "./backoff.js";
import { jittered } from "./pace.js";
import { hostOf } from "./urls.js";

/**
 * @param {import("./options.js").Settings} settings
 * @param {() => number} random
 */
export function createRoute({ nodes, token, backoffMinMs, backoffFirstMs, backoffMaxMs }, random) {
  const backoff = createBackoff(backoffMinMs, backoffFirstMs, backoffMaxMs);
  let next = 0;
  /** Number of attempts in the current round. */
  let attempts = 0;
  /** Number of consecutive final rejections. */
  let finalRejections = 0;
  /** Number of consecutive rejected tokens. */
  let rejectedTokens = 0;
  /**
   * Hosts that sent a retry-after delay, and when it expires.
   * @type {Map<string, number>}
   */
  const busyUntil = new Map();

  const newRound = () => void (attempts = 0);

  /** Starts a new round and returns the delay before it. */
  function wait() {
    newRound();
    return backoff.next(random());
  }

  return {
    backoff,
    newRound,
    wait,

    /** Skip `/locate` on the next attempt, because it last pointed to an unreachable node. */
    isDirect: false,

    /**
     * Returns the reason to pass to the token function.
     * @returns {"connect" | "rejected"}
     */
    tokenReason: () => (rejectedTokens ? "rejected" : "connect"),

    /**
     * Records a node's retry-after delay.
     * @param {string} host
     * @param {number} now
     * @param {number} retryAfterMs
     */
    markBusy(host, now, retryAfterMs) {
      for (const [other, until] of busyUntil) if (until <= now) busyUntil.delete(other);
      busyUntil.set(host, now + jittered(retryAfterMs, random()));
    },

    /**
     * Returns the earliest time at which a host may be contacted. Defaults to the next node.
     * @param {string} [host]
     */
    availableAt: (host = hostOf(nodes[next])) => busyUntil.get(host) ?? 0,

    /** Returns the next node's host. */
    nextHost: () => hostOf(nodes[next]),

    /** Returns the next node, and counts the attempt. */
    take() {
      attempts += 1;
      return nodes[next];
    },

    /** Resets the state after a successful connection. */
    onWelcome() {
      attempts = finalRejections = rejectedTokens = 0;
      this.isDirect = false;
    },

    /**
     * Records a failed attempt. Returns whether every node has permanently rejected the client. The
     * first rejection of a token from a token function does not count, because the function may
     * supply a valid one next time.
     * @param {import("./errors.js").RingpostError} error
     * @param {boolean} definite whether a retry would fail in the same way
     */
    failed({ code }, definite) {
      const canRenewToken =
        code === "unauthorized" && typeof token === "function" && rejectedTokens++ === 0;
      finalRejections = definite && !canRenewToken ? finalRejections + 1 : 0;
      return finalRejections >= nodes.length;
    },

    /**
     * Starts the next round at a different node than this one, which is unresponsive or has sent
     * the client away.
     * @param {string} host
     */
    avoid(host) {
      if (hostOf(nodes[next]) === host) next = (next + 1) % nodes.length;
    },

    /** Advances to the next node and returns the delay before trying it. */
    advance() {
      next = (next + 1) % nodes.length;
      return attempts < nodes.length ? 0 : wait();
    },
  };
}
