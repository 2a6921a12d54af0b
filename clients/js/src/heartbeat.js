// Decides when to ping a node and when to declare a connection dead.
//
// The WebSocket API only exposes complete frames, so a large frame on a slow link looks like
// silence. The client therefore allows extra time while it knows that a large transfer is in
// progress. It pings before each such request, and grants the extra time only once a frame arrives
// after that ping. A link that was already dead is thus detected as quickly as an idle one.
//
// Large frames can also arrive unsolicited. To ensure that they eventually get through, each
// consecutive timeout doubles the silence that the next connection tolerates.

/** Default ping interval, used if the node's `welcome` does not specify one. */
const INTERVAL_MS = 25_000;
/** The slowest link on which a requested transfer completes on the first attempt: 8 KB/s. */
const BYTES_PER_MS = 8;
/** Request types with paginated replies. */
const PAGED_TYPES = ["rooms", "members", "history"];
/** The size at which nodes end a page. */
const PAGE_BYTES = 512 * 1024;
/** Transfers up to this size do not noticeably delay a ping. */
const LARGE_BYTES = 16 * 1024;
const DOUBLINGS_MAX = 4;

export class Heartbeat {
  #idleMs;
  #pongWithinMs;
  #keepAliveMs;
  #lastFrameAt;
  #pingedAt;
  /** No frame has arrived since the last ping. */
  #isPingPending = false;
  /** Deadline for the reply to a ping that was triggered by silence. */
  #pongDeadline = Infinity;
  /** Characters received since the last ping. */
  #received = 0;
  /**
   * Expected size in bytes of each pending large transfer, by request ID.
   * @type {Map<string, number>}
   */
  #transfers = new Map();
  /** Time allowed for the largest transfer that was pending when the last frame arrived. */
  #transferMs = 0;

  /**
   * @param {import("./options.js").Settings} settings
   * @param {number} now
   * @param {number | undefined} intervalMs the node's ping interval
   * @param {number} timeouts number of consecutive earlier connections that timed out
   */
  constructor({ pingAfterMs, pongWithinMs }, now, intervalMs, timeouts) {
    intervalMs ||= INTERVAL_MS;
    this.#idleMs = Math.min(pingAfterMs, intervalMs);
    this.#pongWithinMs = pongWithinMs;
    // With default settings, this is half the time that a node waits for a reply to its own ping.
    this.#keepAliveMs = intervalMs / 5;
    this.#lastFrameAt = this.#pingedAt = now;
    this.timeouts = Math.min(timeouts, DOUBLINGS_MAX);
  }

  /** Returns when the connection will be considered dead if no frame arrives. */
  deadAt() {
    const silenceMs = Math.max(this.#transferMs, this.#idleMs + this.#pongWithinMs);
    return Math.max(this.#pongDeadline, this.#lastFrameAt + silenceMs * 2 ** this.timeouts);
  }

  /** Returns when the next ping is due. */
  pingAt() {
    const isProbing = this.#pongDeadline < Infinity;
    // The node's ping may be stuck behind other data. The node accepts any frame as a reply, so
    // keep sending pings while the link is busy.
    const isBusy =
      isProbing || this.timeouts || this.#transfers.size || this.#received > LARGE_BYTES;
    return Math.min(
      isProbing ? Infinity : this.#lastFrameAt + this.#idleMs,
      isBusy ? this.#pingedAt + this.#keepAliveMs : Infinity,
    );
  }

  /**
   * Records a ping.
   * @param {number} now
   */
  onPing(now) {
    this.#pingedAt = now;
    this.#isPingPending = true;
    this.#received = 0;
    if (now < this.#lastFrameAt + this.#idleMs) return;
    this.#pongDeadline = Math.min(this.#pongDeadline, now + this.#pongWithinMs);
  }

  /**
   * Records a request. Returns whether a ping must be sent ahead of it.
   * @param {string} type
   * @param {string | undefined} id
   * @param {number} bytes
   */
  onRequest(type, id, bytes) {
    if (PAGED_TYPES.includes(type)) bytes = PAGE_BYTES;
    if (!id || bytes <= LARGE_BYTES) return false;
    this.#transfers.set(id, bytes);
    return !this.#isPingPending;
  }

  /**
   * Records a received frame.
   * @param {number} now
   * @param {any} frame
   * @param {number} length
   */
  onFrame(now, frame, length) {
    this.#lastFrameAt = now;
    this.#pongDeadline = Infinity;
    this.#isPingPending = false;
    this.#received += length;
    this.#transfers.delete(frame?.id);
    this.#transferMs = Math.max(0, ...this.#transfers.values()) / BYTES_PER_MS;
    // Whatever was queued ahead of this pong has arrived.
    if (frame?.type === "pong" && !this.#transfers.size) this.timeouts = 0;
  }

  /** Called on a network change. Makes a ping due immediately, with no extra time for its reply. */
  wake() {
    this.#lastFrameAt = -Infinity;
  }
}
