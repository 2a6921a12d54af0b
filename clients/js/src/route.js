// Selects the next node and the time of the next attempt.

import { createBackoff } from "./backoff.js";
import { jittered } from "./pace.js";
import { hostOf } from "./urls.js";

/** @param {import("./options.js").Settings} settings @param {() => number} random */
export function createRoute({ nodes, token, backoffMinMs, backoffFirstMs, backoffMaxMs }, random) {
  const backoff = createBackoff(backoffMinMs, backoffFirstMs, backoffMaxMs);
  let next = 0;
  /** Attempts in this round. A round has one for each node. */
  let tried = 0;
  /** Number of final refusals in a row. */
  let definites = 0;
  /** Number of refused tokens in a row. */
  let unauthorized = 0;
  /** The hosts that have named a time for the next attempt, each with that time. @type {Map<string, number>} */
  const busy = new Map();

  const newRound = () => void (tried = 0);

  /** Starts a new round. Returns the wait before it. */
  function wait() {
    newRound();
    return backoff.next(random());
  }

  return {
    backoff,
    newRound,
    wait,

    /** The next attempt skips `/locate`, whose last answer led to an unreachable node. */
    isDirect: false,

    /** The reason for requesting a token. @returns {"connect" | "refused"} */
    tokenReason: () => (unauthorized ? "refused" : "connect"),

    /** Records that a node wants no attempt for some time. @param {string} host @param {number} now @param {number} namedMs */
    spare(host, now, namedMs) {
      for (const [other, until] of busy) if (until <= now) busy.delete(other);
      busy.set(host, now + jittered(namedMs, random()));
    },

    /** Returns the time from which a node may be asked, by default the next one. @param {string} [host] */
    freeAt: (host = hostOf(nodes[next])) => busy.get(host) ?? 0,

    /** Returns the next node, and counts the attempt. */
    take() {
      tried += 1;
      return nodes[next];
    },

    /** Resets the state after a successful connection. */
    welcomed() {
      tried = definites = unauthorized = 0;
      this.isDirect = false;
    },

    /**
     * Handles a failed attempt. Returns whether all nodes refuse the client for good. The first refusal of a token from
     * a function does not count, because the function may give a better one.
     * @param {import("./errors.js").RingpostError} error
     * @param {boolean} definite another attempt would fail in the same way
     */
    failed({ code }, definite) {
      const renews = code === "unauthorized" && typeof token === "function" && unauthorized++ === 0;
      definites = definite && !renews ? definites + 1 : 0;
      return definites >= nodes.length;
    },

    /**
     * Begins the next round at another node than this silent one, where each attempt would wait for its timeout.
     * @param {string} host
     */
    avoid(host) {
      if (hostOf(nodes[next]) === host) next = (next + 1) % nodes.length;
    },

    /** Selects the next node. Returns the wait before the next attempt. */
    onward() {
      next = (next + 1) % nodes.length;
      return tried < nodes.length ? 0 : wait();
    },
  };
}
