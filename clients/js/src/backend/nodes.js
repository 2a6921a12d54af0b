// HTTP transport for the backend library: node selection, timeouts, retries and failover.

import { createBackoff } from "../backoff.js";
import { errorFromWire, RingpostError } from "../errors.js";
import { secretsOf } from "../secrets.js";
import { sleep } from "./sleep.js";

/** @import { BackendOptions, CallOptions } from "../../backend.d.ts" */

/**
 * @typedef {object} Call
 * @property {string} method
 * @property {string} path including the query string
 * @property {Record<string, string | undefined>} [headers]
 * @property {BodyInit} [body]
 * @property {(response: Response, signal: AbortSignal) => unknown} [read] parses a successful
 *   response (default: JSON)
 * @property {boolean} [waitIfAlive] keep waiting for a slow node as long as it passes health checks
 */

/**
 * A node discards stale requests only after a pause of at least 2 s. If we failed over sooner, the
 * abandoned request could still execute and undo a later one.
 */
const ATTEMPT_MS_MIN = 3000;
/** Longer delays overflow and make a timer fire immediately. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** `fetch` error codes that prove the request was never sent. */
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

/**
 * Returns whether retrying within seconds might succeed. `offline` and `inbox_full` are also marked
 * `retry`, but persist until the recipient acts.
 * @param {RingpostError} error
 */
export const isTransient = ({ retry, code }) =>
  retry && code !== "offline" && code !== "inbox_full";

export class Nodes {
  #urls;
  /**
   * Index of the node that receives all requests. Message order is only preserved within a node.
   */
  #current = 0;
  #authorization;
  #timeoutMs;
  #attemptMs;
  #fetch;

  /** @param {BackendOptions} options */
  constructor({ nodes, apiKey, timeoutMs = 30_000, attemptTimeoutMs = 5000, fetch }) {
    this.#urls = [nodes ?? []].flat().map(baseUrl);
    if (this.#urls.length === 0) {
      throw new RingpostError("bad_url", "nodes must contain at least one admin URL");
    }
    if (!(timeoutMs > 0 && attemptTimeoutMs >= ATTEMPT_MS_MIN)) {
      throw new RingpostError(
        "bad_request",
        `timeoutMs must be positive, and attemptTimeoutMs at least ${ATTEMPT_MS_MIN}`,
      );
    }
    // A scope may follow the key.
    const key = secretsOf(apiKey)[0]?.split(/\s/)[0] ?? "";
    // Validate the key here, because the platform's invalid header error would leak it.
    if (apiKey?.trim() && !/^[!-~]+$/.test(key)) {
      throw new RingpostError("bad_request", "apiKey must contain a key of visible ASCII");
    }
    this.#authorization = key ? `Bearer ${key}` : undefined;
    this.#timeoutMs = timeoutMs;
    this.#attemptMs = Math.min(attemptTimeoutMs, TIMER_MS_MAX);
    this.#fetch = fetch;
  }

  /**
   * Runs `attempt` until it succeeds, fails permanently or times out. `attempt` is passed a
   * function that sends a request to the current node, and one that restarts the timeout.
   * @template T
   * @param {CallOptions} options
   * @param {(request: (call: Call) => Promise<any>, renew: () => void) => Promise<T>} attempt
   */
  async withRetries({ signal, timeoutMs = this.#timeoutMs }, attempt) {
    const backoff = createBackoff(10, 50, 1000);
    let deadline = 0;
    const renew = () => {
      deadline = performance.now() + Math.min(timeoutMs, TIMER_MS_MAX);
      backoff.reset();
    };
    renew();
    let definite = true;
    for (;;) {
      signal?.throwIfAborted();
      const index = this.#current;
      try {
        return await attempt(
          (call) => this.#request(this.#urls[index], call, deadline, signal),
          renew,
        );
      } catch (error) {
        // Without this, callers that use a short `AbortSignal.timeout` would never leave a hung
        // node.
        if (signal?.reason?.name === "TimeoutError") this.#failOver(index);
        signal?.throwIfAborted();
        if (!(error instanceof RingpostError)) throw error;
        error.definite = definite &&= error.definite;
        if (!isTransient(error)) throw error;
        if (error.code !== "rate_limited") this.#failOver(index);
        const waitMs =
          (error.retryAfterMs ?? 0) * (1 + Math.random() / 2) + backoff.next(Math.random());
        // A last-moment attempt would only replace this error with a less useful timeout.
        if (performance.now() + waitMs + 100 >= deadline) throw error;
        await sleep(waitMs, signal);
      }
    }
  }

  /**
   * Returns, for each node, a function that reads a path from it without retries.
   * @param {AbortSignal} signal
   * @returns {((path: string) => Promise<any>)[]}
   */
  each(signal) {
    return this.#urls.map(
      (url) => (path) => this.#request(url, { method: "GET", path }, Infinity, signal),
    );
  }

  /**
   * Switches to the next node, unless a concurrent request has already failed over from `index`.
   * @param {number} index
   */
  #failOver(index) {
    if (this.#current === index) this.#current = (index + 1) % this.#urls.length;
  }

  /**
   * Sends a single request and returns the parsed response.
   * @param {string} url
   * @param {Call} call
   * @param {number} deadline
   * @param {AbortSignal} [callerSignal]
   * @returns {Promise<unknown>}
   */
  async #request(url, call, deadline, callerSignal) {
    const { method, path, body, read = (response) => response.json() } = call;
    const headers = new Headers(body ? { "content-type": "application/json" } : {});
    const extraHeaders = { authorization: this.#authorization, ...call.headers };
    for (const [name, value] of Object.entries(extraHeaders)) {
      if (value) headers.set(name, value);
    }
    const timeout = new AbortController();
    const finished = new AbortController();
    this.#waitForTimeout(url, call, deadline, finished.signal).then(() => {
      if (!finished.signal.aborted) timeout.abort(new Error("request timed out"));
    });
    const signal = callerSignal ? AbortSignal.any([callerSignal, timeout.signal]) : timeout.signal;
    try {
      const response = await (this.#fetch ?? fetch)(url + path, {
        method,
        headers,
        body,
        signal,
        redirect: "manual",
      });
      if (!response.ok) throw await errorOf(url, response);
      return await read(response, signal);
    } catch (error) {
      throw error instanceof RingpostError ? error : connectionError(url, error);
    } finally {
      finished.abort();
    }
  }

  /**
   * Resolves when the request has timed out or finished.
   * @param {string} url
   * @param {Call} call
   * @param {number} deadline
   * @param {AbortSignal} finished
   */
  async #waitForTimeout(url, { waitIfAlive }, deadline, finished) {
    /** @type {Call} */
    const health = { method: "GET", path: "/healthz", read: (response) => response.text() };
    const isAlive = () =>
      this.#request(url, health, deadline, finished).then(
        () => true,
        () => false,
      );
    do {
      await sleep(Math.min(this.#attemptMs, deadline - performance.now()), finished);
      if (!waitIfAlive || finished.aborted || performance.now() >= deadline) return;
    } while (await isAlive());
  }
}

/** @param {string} node */
function baseUrl(node) {
  const url = URL.canParse(node) && new URL(node);
  if (!url || !/^https?:$/.test(url.protocol) || url.href !== url.origin + url.pathname) {
    throw new RingpostError("bad_url", "nodes must be admin URLs, such as http://127.0.0.1:7201");
  }
  return url.href.replace(/\/+$/, "");
}

/**
 * Returns the error for a request that did not receive a complete response.
 * @param {string} url
 * @param {any} cause
 */
export function connectionError(url, cause) {
  const definite = NOT_CONNECTED.includes(cause?.cause?.code);
  const message = `${url}: ${cause?.cause?.message || cause?.cause?.code || cause?.message}`;
  const error = new RingpostError(definite ? "unreachable" : "unknown", message, {
    retry: true,
    definite,
  });
  return Object.assign(error, { cause });
}

/**
 * Converts an error response from a node or proxy into a `RingpostError`.
 * @param {string} url
 * @param {Response} response
 */
async function errorOf(url, response) {
  const { status, headers } = response;
  const nodeError = (await response.json().catch(() => undefined))?.error;
  let code = "not_understood";
  if (status === 429) code = "rate_limited";
  else if (status >= 500 || status === 408) code = "unknown";
  const fallback = {
    code,
    message: `${url} responded with status ${status}`,
    retry: code !== "not_understood",
  };
  const error = errorFromWire(typeof nodeError?.retry === "boolean" ? nodeError : fallback);
  if (status === 401) error.code = "unauthorized";
  // A write that reached too few replicas may still survive. Only an overloaded node is known to
  // have done nothing.
  if (status === 503 && error.retryAfterMs === undefined) error.definite = false;
  error.retryAfterMs ??= Number(headers.get("retry-after")) * 1000 || undefined;
  return error;
}
