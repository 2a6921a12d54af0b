// What the live lists have in common: they are loaded by requests, and then follow the frames of the connection.
//
// A reply and the live frames race. So a view logs the frames that come while it loads, and applies them again to what
// it has loaded. Positions say which of them the reply has already. Where a view cannot know what a frame means, it does
// not guess: it loads again.

import { createBackoff } from "../backoff.js";

/** @typedef {import("../errors.js").RingpostError} RingpostError */
/** @typedef {{type: string, [field: string]: any}} Frame */
/**
 * A series of requests: it yields each, and gets its reply. If a page around a message is refused for good, it gets
 * nothing: the refusal may be about that message alone, so the view does not fail.
 * @typedef {Generator<Frame, void, any>} Job
 */
/**
 * What the views need of their surroundings.
 * - `now`, `date`: the monotonic clock, and the wall clock
 * - `user`: returns the user; before the first connection, the expected one or an empty string
 * - `request`: sends a request, and calls `done` later with its error or its reply
 * @typedef {{
 *   now: () => number, date: () => number, random: () => number, user: () => string,
 *   storage?: import("../../storage.d.ts").Storage,
 *   request: (request: Frame, done: (error: RingpostError | undefined, reply?: any) => void) => void,
 * }} Host
 */

/** Minimum time between two loads of a view on one connection, so that frames cannot cause a flood of requests. */
const PACE_MS = 200;
const RETRY_MAX_MS = 5_000;
/** Maximum number of logged frames. With one more the load is abandoned and repeated. */
const LOG_MAX = 10_000;

/**
 * Unread counts also change without an event, when a backend removes messages. So what was counted here is
 * compared with the node's count within this time.
 */
export const VERIFY_MS = 60_000;

export class View {
  /** Why the last load has failed. @type {RingpostError | undefined} */
  error;
  /** The view has everything that the connection has brought, so it can apply the next frame. */
  isLive = false;
  /** The view has content to show, from the node or from the storage. */
  isLoaded = false;
  /** Counts the changes that a snapshot would show. */
  version = 0;
  /** @type {{job: Job, log: Frame[], isWhole: boolean} | undefined} */
  #running;
  #dueAt = Infinity;
  #notBefore = 0;
  /** Drawn once for each load: the earliest of many draws would be nearly the same for all clients. */
  verifyMs = VERIFY_MS;
  #retry = createBackoff(PACE_MS, PACE_MS, RETRY_MAX_MS);

  /** @param {Host} host */
  constructor(host) {
    this.host = host;
  }

  /** Loads the whole view, and replaces its content after the last reply. @returns {Job} */
  *load() {}

  /** Returns a job that adds to the view, if one is wanted. @returns {Job | undefined} */
  extension() {
    return undefined;
  }

  /** Returns from when `extension` has a job. */
  extensionAt() {
    return this.extension() ? 0 : Infinity;
  }

  /** Applies a frame. It must be harmless if the content has the frame already. @param {Frame} _frame */
  apply(_frame) {}

  get isLoading() {
    return !!this.#running;
  }

  /** @param {boolean} hasEnded no connection will follow @returns {import("../../live.d.ts").Status} */
  status(hasEnded) {
    return this.isLive ? "live" : hasEnded || this.error?.retry === false ? "failed" : this.isLoaded ? "stale" : "loading";
  }

  /** Has the view loaded again. @param {number} [withinMs] */
  invalidate(withinMs = 0) {
    this.#dueAt = Math.min(this.#dueAt, this.host.now() + withinMs);
  }

  /** Has the view compared with the node later. All members get a message at once, so each waits for a random time. */
  verify() {
    this.invalidate(this.verifyMs);
  }

  /** Stops applying frames until the view is loaded again, because some are missing. */
  lose() {
    this.version += +this.isLive;
    this.isLive = false;
    this.invalidate();
  }

  /** Ends all work until `start`. Replies that are still to come are ignored. */
  stop() {
    this.lose();
    this.#running = undefined;
    this.#dueAt = Infinity;
  }

  /** Loads the view at once. */
  start() {
    this.stop();
    this.#retry.reset();
    this.#dueAt = this.#notBefore = 0;
  }

  /** Handles a frame of the connection. @param {Frame} frame */
  hear(frame) {
    if ((this.#running?.log.push(frame) ?? 0) > LOG_MAX) {
      this.#running = undefined;
      this.lose();
    }
    if (this.isLive) this.apply(frame);
  }

  /** Returns when `tick` has to be called next. */
  deadline() {
    const extensionAt = this.isLive ? this.extensionAt() : Infinity;
    return this.#running ? Infinity : Math.max(Math.min(this.#dueAt, extensionAt), this.#notBefore);
  }

  /** Begins the job that is due. */
  tick() {
    const now = this.host.now();
    if (this.deadline() > now) return;
    const isWhole = this.#dueAt <= now;
    this.#notBefore = now + PACE_MS;
    this.verifyMs = (VERIFY_MS * (1 + this.host.random())) / 2;
    this.#running = { job: isWhole ? this.load() : /** @type {Job} */ (this.extension()), log: [], isWhole };
    this.#step();
  }

  /** Gives the running job a reply, and sends its next request. @param {any} [reply] */
  #step(reply) {
    const running = this.#running;
    if (!running) return;
    // The load covers all reasons from before its start. The log has the later ones.
    if (running.isWhole) this.#dueAt = Infinity;
    const { done, value } = running.job.next(reply);
    if (!done) {
      return this.host.request(value, (error, reply) => {
        if (running !== this.#running) return;
        if (error && (error.retry || !value.around)) this.#fail(error);
        else this.#step(error ? undefined : reply);
      });
    }
    this.#running = this.error = undefined;
    this.isLive ||= running.isWhole;
    this.isLoaded = true;
    this.version += 1;
    // A job that asks for its own repetition has not had all that it wants.
    if (this.#dueAt <= this.host.now()) this.#backOff();
    else this.#retry.reset();
    for (const frame of running.log) if (this.isLive) this.apply(frame);
  }

  /** @param {RingpostError} error */
  #fail(error) {
    const isWhole = this.#running?.isWhole;
    this.#running = undefined;
    this.error = error;
    this.version += 1;
    this.#backOff();
    // A failed extension is still wanted, so it is retried without a load.
    if (!error.retry) this.stop();
    else if (isWhole) this.invalidate();
  }

  #backOff() {
    this.#notBefore = this.host.now() + this.#retry.next(this.host.random());
  }
}

/**
 * Returns a function that makes a value again only when its inputs have changed.
 * @template T @param {() => unknown[]} inputs @param {() => T} make
 */
export function cached(inputs, make) {
  /** @type {{inputs: unknown[], value: T} | undefined} */
  let last;
  return () => {
    const now = inputs();
    if (last?.inputs.length !== now.length || last.inputs.some((input, index) => input !== now[index])) last = { inputs: now, value: make() };
    return last.value;
  };
}
