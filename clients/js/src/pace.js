// Decides when requests may be written to a node that has said that it is overloaded.
//
// A refusal with `retry_after_ms` begins a pause. After it the client sends one request, and one more at a time for each
// reply, so that its backlog does not overload the node again.
//
// A node refuses requests as it reads them. So a reply shows that no earlier request of the connection will be refused for
// overload any more, and only the later ones count against the window.

/** Bounds of the time that a node may name. Without the lower one a client could repeat as fast as it is refused. */
const WAIT_MIN_MS = 10;
const WAIT_MAX_MS = 60_000;

/**
 * Returns a wait of at least the time that a node has named, and up to half as long again.
 * @param {number} namedMs @param {number} random uniform from 0 to 1
 */
export const jittered = (namedMs, random) => Math.min(Math.max(namedMs, WAIT_MIN_MS), WAIT_MAX_MS) * (1 + random / 2);

/** @param {import("./machine.js").Host} host */
export function createPace(host) {
  /** The end of the pause, or 0. */
  let pausedUntil = 0;
  /** Maximum number of requests that are written after the last one that has a reply. */
  let windowSize = Infinity;
  /** The sequence numbers of the last written request, and of the last one that has a reply. */
  let written = 0;
  let answered = 0;
  /** The sequence number of the last request that was written before the pause. */
  let beforePause = 0;

  return {
    pausedUntil: () => pausedUntil,
    mayWrite: () => !pausedUntil && written - answered < windowSize,
    /** Counts a written request, and returns its sequence number. */
    wrote: () => ++written,

    /** Counts the reply to a request. @param {number} sequence */
    answered(sequence) {
      answered = Math.max(answered, sequence);
      // Replies to earlier requests say nothing about the node's load after the pause. And with a window of one, the first
      // repeat waits for all requests that may yet be refused.
      if (sequence > beforePause) windowSize += 1;
    },

    /** Begins or extends the pause. @param {number} namedMs */
    pause(namedMs) {
      windowSize = 1;
      beforePause = written;
      // The latest of many random times would be nearly the same for all clients.
      if (pausedUntil < host.now() + jittered(namedMs, 0)) pausedUntil = host.now() + jittered(namedMs, host.random());
    },

    resume: () => void (pausedUntil = 0),

    /** Starts over on a new connection. */
    reset() {
      pausedUntil = 0;
      windowSize = Infinity;
      answered = written;
    },
  };
}
