// The base class of the live lists. A *view* loads its content with requests, then keeps it up to
// date by applying the connection's frames.
//
// Replies race with live frames, so a view logs the frames that arrive during a load and replays
// them on top of the result. Positions identify the frames that the reply already reflects. When a
// view cannot determine a frame's effect, it reloads rather than guessing.

import { createBackoff } from "../backoff.js";

/** @typedef {import("../errors.js").RingpostError} RingpostError */
/** @typedef {{type: string, [field: string]: any}} Frame */
/**
 * A sequence of requests, written as a generator that yields each request and is resumed with its
 * reply. If a rejection may concern only the position that a request names, the job is resumed with
 * `undefined` instead of failing the view.
 * @typedef {Generator<Frame, void, any>} Job
 */
/**
 * The views' interface to the outside world.
 * - `now`: the monotonic clock
 * - `date`: the wall clock
 * - `user`: returns the user ID. Before the first connection, returns the expected user or an empty
 *   string
 * - `request`: sends a request, and asynchronously calls `done` with the error or reply
 * @typedef {{
 *   now: () => number,
 *   date: () => number,
 *   random: () => number,
 *   user: () => string,
 *   storage?: import("../../storage.d.ts").Storage,
 *   request: (request: Frame, done: (error: RingpostError | undefined, reply?: any) => void) =>
 *   void,
 * }} Host
 */

/**
 * Minimum interval between a view's loads on one connection, so that frames cannot trigger a flood
 * of requests.
 */
const PACE_MS = 200;
const RETRY_MAX_MS = 5_000;
/**
 * Maximum number of frames logged during a load. On overflow, the load is abandoned and retried.
 */
const LOG_MAX = 10_000;

/**
 * Locally computed unread counts are checked against the node within this time, because they change
 * without an event when a backend removes messages.
 */
export const VERIFY_MS = 60_000;

/**
 * Returns whether a rejection may only mean that the request's position does not exist, as happens
 * after a data loss.
 * @param {Frame} request
 * @param {RingpostError} error
 */
const isAboutOnePosition = ({ type, around }, { code, retry }) =>
  type === "read" ? code === "bad_request" : around && !retry;

export class View {
  /**
   * The error from the last load, if it failed.
   * @type {RingpostError | undefined}
   */
  error;
  /** The view is in sync with the connection, and can apply the next frame. */
  isLive = false;
  /** The view has content to show, either from the node or from storage. */
  isLoaded = false;
  /** Incremented on every change that affects a snapshot. */
  version = 0;
  /** @type {{job: Job, log: Frame[], isFullLoad: boolean} | undefined} */
  #running;
  #dueAt = Infinity;
  /** When the pace allows the next job. */
  #pacedAt = 0;
  /** When the backoff after a failure ends. */
  #notBefore = 0;
  /**
   * The jittered verification delay. It is drawn once per load, because the minimum of many draws
   * would be nearly the same for all clients.
   */
  verifyMs = VERIFY_MS;
  #retry = createBackoff(PACE_MS, PACE_MS, RETRY_MAX_MS);

  /** @param {Host} host */
  constructor(host) {
    this.host = host;
  }

  /**
   * Loads the entire view. Must not replace the content until the last reply has arrived.
   * @returns {Job}
   */
  *load() {}

  /**
   * Returns a job that extends the view incrementally, if one is needed.
   * @returns {Job | undefined}
   */
  extension() {
    return undefined;
  }

  /** Returns when `extension` will next have a job. */
  extensionAt() {
    return this.extension() ? 0 : Infinity;
  }

  /** Returns whether the next extension is a further page, which need not keep the pace. */
  hasMoreToLoad() {
    return false;
  }

  /**
   * Applies a frame. Must be harmless if the content already reflects that frame.
   * @param {Frame} _frame
   */
  apply(_frame) {}

  get isLoading() {
    return !!this.#running;
  }

  /**
   * @param {boolean} hasEnded whether the client has closed
   * @returns {import("../../live.d.ts").Status}
   */
  status(hasEnded) {
    if (this.isLive) return "live";
    if (hasEnded || this.error?.retry === false) return "failed";
    return this.isLoaded ? "stale" : "loading";
  }

  /**
   * Schedules a reload.
   * @param {number} [withinMs]
   */
  invalidate(withinMs = 0) {
    this.#dueAt = Math.min(this.#dueAt, this.host.now() + withinMs);
  }

  /**
   * Schedules a later reload to check the view against the node. The delay is jittered, because all
   * members receive a message at the same time.
   */
  verify() {
    this.invalidate(this.verifyMs);
  }

  /** Called when frames were lost. Stops applying frames and schedules a reload. */
  markOutOfSync() {
    if (this.isLive) this.version += 1;
    this.isLive = false;
    this.invalidate();
  }

  /** Stops all work until `start` is called. Outstanding replies are ignored. */
  stop() {
    this.markOutOfSync();
    this.#running = undefined;
    this.#dueAt = Infinity;
  }

  /** Restarts the view with an immediate load. */
  start() {
    this.stop();
    this.#retry.reset();
    this.#dueAt = this.#pacedAt = this.#notBefore = 0;
  }

  /**
   * Handles a frame from the connection.
   * @param {Frame} frame
   */
  onFrame(frame) {
    if ((this.#running?.log.push(frame) ?? 0) > LOG_MAX) {
      this.#running = undefined;
      this.markOutOfSync();
    }
    if (this.isLive) this.apply(frame);
  }

  /** Returns when `tick` must next be called. */
  deadline() {
    if (this.#running) return Infinity;
    const extensionAt = this.isLive ? this.extensionAt() : Infinity;
    const isPage = this.#dueAt > this.host.now() && this.hasMoreToLoad();
    return Math.max(Math.min(this.#dueAt, extensionAt), isPage ? 0 : this.#pacedAt, this.#notBefore);
  }

  /** Starts the next job if one is due. */
  tick() {
    const now = this.host.now();
    if (this.deadline() > now) return;
    const isFullLoad = this.#dueAt <= now;
    this.#pacedAt = now + PACE_MS;
    this.verifyMs = (VERIFY_MS * (1 + this.host.random())) / 2;
    this.#running = {
      job: isFullLoad ? this.load() : /** @type {Job} */ (this.extension()),
      log: [],
      isFullLoad,
    };
    this.#step();
  }

  /**
   * Resumes the running job with a reply, and sends its next request.
   * @param {any} [reply]
   */
  #step(reply) {
    const running = this.#running;
    if (!running) return;
    // A full load satisfies all earlier invalidations. Replaying the log reproduces any later ones.
    if (running.isFullLoad) this.#dueAt = Infinity;
    const { done, value } = running.job.next(reply);
    if (!done) {
      return this.host.request(value, (error, reply) => {
        if (running !== this.#running) return;
        if (error && !isAboutOnePosition(value, error)) this.#fail(error);
        else this.#step(error ? undefined : reply);
      });
    }
    this.#running = this.error = undefined;
    this.isLive ||= running.isFullLoad;
    this.isLoaded = true;
    this.version += 1;
    // A job that invalidated its own view did not fully succeed, so back off before the next one.
    if (this.#dueAt <= this.host.now()) this.#backOff();
    else this.#retry.reset();
    for (const frame of running.log) if (this.isLive) this.apply(frame);
  }

  /** @param {RingpostError} error */
  #fail(error) {
    const isFullLoad = this.#running?.isFullLoad;
    this.#running = undefined;
    this.error = error;
    this.version += 1;
    this.#backOff();
    // A failed extension is still pending, so it is retried without a full load.
    if (!error.retry) this.stop();
    else if (isFullLoad) this.invalidate();
  }

  #backOff() {
    this.#notBefore = this.host.now() + this.#retry.next(this.host.random());
  }
}

/**
 * Memoizes `compute`, calling it again only when one of the values returned by `inputs` changes.
 * @template T
 * @param {() => unknown[]} inputs
 * @param {() => T} compute
 */
export function cached(inputs, compute) {
  /** @type {{inputs: unknown[], value: T} | undefined} */
  let last;
  return () => {
    const current = inputs();
    if (
      last?.inputs.length !== current.length ||
      last.inputs.some((input, index) => input !== current[index])
    ) {
      last = { inputs: current, value: compute() };
    }
    return last.value;
  };
}
