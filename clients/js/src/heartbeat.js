// Decides when to ping a node, and when a connection is dead.
//
// Scripts see only whole frames, so a large one on a slow link looks like silence. The client
// therefore allows extra time while a large transfer is known to be under way. A ping precedes each
// such request, and the allowance starts only when a frame arrives after it. So a link that was
// already dead is detected as quickly as an idle one.
//
// A large frame can also arrive unrequested. To get it through eventually, each timeout in a row
// doubles the silence that the next connection tolerates.

/** The node's ping interval, unless its `welcome` names another. */
const INTERVAL_MS = 25_000;
/** The slowest link on which a requested transfer completes at the first attempt: 8 KB/s. */
const BYTES_PER_MS = 8;
/** Requests whose reply is a page, and the size at which nodes end a page. */
const PAGED = ["rooms", "members", "history"];
const PAGE_BYTES = 512 * 1024;
/** Less than this does not noticeably delay a ping. */
const LARGE_BYTES = 16 * 1024;
const DOUBLINGS_MAX = 4;

export class Heartbeat {
  #quietMs;
  #pongWithinMs;
  #keepAliveMs;
  #heardAt;
  #pingedAt;
  /** No frame has arrived since the last ping. */
  #isPingPending = false;
  /** Deadline for the reply to a ping that was sent because of silence. */
  #pongBy = Infinity;
  /** Characters received since the last ping. */
  #received = 0;
  /** Expected bytes of the large transfers, by request id. @type {Map<string, number>} */
  #transfers = new Map();
  /** Time allowed for the largest transfer that was pending when the last frame arrived. */
  #transferMs = 0;

  /**
   * @param {import("./options.js").Settings} settings
   * @param {number} now
   * @param {number | undefined} intervalMs the node's ping interval
   * @param {number} timeouts connections in a row that have timed out before this one
   */
  constructor({ pingAfterMs, pongWithinMs }, now, intervalMs, timeouts) {
    intervalMs ||= INTERVAL_MS;
    this.#quietMs = Math.min(pingAfterMs, intervalMs);
    this.#pongWithinMs = pongWithinMs;
    // By default this is half of the time that a node waits for the reply to its own ping.
    this.#keepAliveMs = intervalMs / 5;
    this.#heardAt = this.#pingedAt = now;
    this.timeouts = Math.min(timeouts, DOUBLINGS_MAX);
  }

  /** Returns when the connection is dead, unless a frame arrives first. */
  deadAt() {
    const silenceMs = Math.max(this.#transferMs, this.#quietMs + this.#pongWithinMs);
    return Math.max(this.#pongBy, this.#heardAt + silenceMs * 2 ** this.timeouts);
  }

  /** Returns when the next ping is due. */
  pingAt() {
    const isProbing = this.#pongBy < Infinity;
    // The node's ping may be stuck behind other data. Any frame of the client counts as its reply.
    const isBusy = isProbing || this.timeouts || this.#transfers.size || this.#received > LARGE_BYTES;
    return Math.min(
      isProbing ? Infinity : this.#heardAt + this.#quietMs,
      isBusy ? this.#pingedAt + this.#keepAliveMs : Infinity,
    );
  }

  /** Records a ping. @param {number} now */
  pinged(now) {
    this.#pingedAt = now;
    this.#isPingPending = true;
    this.#received = 0;
    if (now < this.#heardAt + this.#quietMs) return;
    this.#pongBy = Math.min(this.#pongBy, now + this.#pongWithinMs);
  }

  /**
   * Records a request. Returns whether a ping has to precede it.
   * @param {string} type @param {string | undefined} id @param {number} bytes
   */
  requested(type, id, bytes) {
    if (PAGED.includes(type)) bytes = PAGE_BYTES;
    if (!id || bytes <= LARGE_BYTES) return false;
    this.#transfers.set(id, bytes);
    return !this.#isPingPending;
  }

  /** Records a frame. @param {number} now @param {any} frame @param {number} length */
  heard(now, frame, length) {
    this.#heardAt = now;
    this.#pongBy = Infinity;
    this.#isPingPending = false;
    this.#received += length;
    this.#transfers.delete(frame?.id);
    this.#transferMs = Math.max(0, ...this.#transfers.values()) / BYTES_PER_MS;
    // Whatever was queued ahead of this pong has arrived.
    if (frame?.type === "pong" && !this.#transfers.size) this.timeouts = 0;
  }

  /** The network has changed: makes a ping due, and allows no extra time for its reply. */
  wake() {
    this.#heardAt = -Infinity;
  }
}
