// Paces requests to a node that has reported overload.
//
// A rejection with `retry_after_ms` starts a pause. Afterward, the client ramps up as in TCP slow
// start, so that its backlog does not overload the node again: the window starts at one request and
// grows by one with each reply.
//
// A node rejects requests as it reads them. A reply therefore proves that no earlier request on the
// connection can still be rejected for overload, and only later requests count against the window.

/** Bounds on `retry_after_ms`. The lower bound prevents a tight retry loop. */
const WAIT_MIN_MS = 10;
const WAIT_MAX_MS = 60_000;

/**
 * Returns a random delay of 1 to 1.5 times the delay that the node requested.
 * @param {number} retryAfterMs
 * @param {number} random uniformly distributed between 0 and 1
 */
export const jittered = (retryAfterMs, random) =>
  Math.min(Math.max(retryAfterMs, WAIT_MIN_MS), WAIT_MAX_MS) * (1 + random / 2);

/** @param {import("./machine.js").Host} host */
export function createPace(host) {
  /** When the pause ends, or 0 if not paused. */
  let pausedUntil = 0;
  /** Maximum number of requests that may be written after the latest one with a reply. */
  let windowSize = Infinity;
  /** Sequence number of the last request written. */
  let lastWritten = 0;
  /** Highest sequence number that has received a reply. */
  let lastReplied = 0;
  /** Sequence number of the last request written before the pause. */
  let lastBeforePause = 0;

  return {
    pausedUntil: () => pausedUntil,
    canWrite: () => !pausedUntil && lastWritten - lastReplied < windowSize,
    /** Records a written request and returns its sequence number. */
    onWrite: () => ++lastWritten,

    /**
     * Records a reply.
     * @param {number} sequence
     */
    onReply(sequence) {
      lastReplied = Math.max(lastReplied, sequence);
      // Replies to requests from before the pause say nothing about the node's current load.
      // Keeping the window at one also makes the first retry wait for all requests that may still
      // be rejected.
      if (sequence > lastBeforePause) windowSize += 1;
    },

    /**
     * Starts or extends the pause.
     * @param {number} retryAfterMs
     */
    pause(retryAfterMs) {
      windowSize = 1;
      lastBeforePause = lastWritten;
      // Keep the existing deadline if it is late enough. Taking the maximum of many jittered delays
      // would give all clients nearly the same one.
      if (pausedUntil < host.now() + jittered(retryAfterMs, 0)) {
        pausedUntil = host.now() + jittered(retryAfterMs, host.random());
      }
    },

    resume: () => void (pausedUntil = 0),

    /** Resets pacing for a new connection. */
    reset() {
      pausedUntil = 0;
      windowSize = Infinity;
      lastReplied = lastWritten;
    },
  };
}
