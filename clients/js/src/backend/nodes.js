// HTTP requests to a cluster: which node gets them, how long they may take, and when they are repeated.

import { createBackoff } from "../backoff.js";
import { RingpostError, refusal } from "../errors.js";
import { sleep } from "./sleep.js";

/** @import { BackendOptions, CallOptions } from "../../backend.d.ts" */

/**
 * @typedef {object} Call
 * @property {string} method
 * @property {string} path with the query
 * @property {Record<string, string | undefined>} [headers]
 * @property {BodyInit} [body]
 * @property {(response: Response, signal: AbortSignal) => unknown} [read] reads a success; by default as JSON
 * @property {boolean} [isPatient] waits for a slow node for as long as that is alive
 */

/** A node drops old calls only if it has stood still for 2 s. A call that moved on sooner could undo a later one. */
const ATTEMPT_MS_MIN = 3000;
/** Timers fire at once if they are given more. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** The causes of a failed `fetch` that prove that the request has not left. */
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

/**
 * Returns whether a repeat within seconds may help. `offline` and `inbox_full` have `retry`, too, but last until the
 * recipient acts.
 * @param {RingpostError} error
 */
export const isTransient = ({ retry, code }) => retry && code !== "offline" && code !== "inbox_full";

export class Nodes {
  #urls;
  /** The index of the node that gets all calls. Messages keep their order only within one node. */
  #current = 0;
  #authorization;
  #timeoutMs;
  #attemptMs;
  #fetch;

  /** @param {BackendOptions} options */
  constructor({ nodes, apiKey, timeoutMs = 30_000, attemptTimeoutMs = 5000, fetch }) {
    this.#urls = [nodes ?? []].flat().map(baseUrl);
    if (this.#urls.length === 0) throw new RingpostError("bad_url", "nodes needs the admin address of a node");
    if (!(timeoutMs > 0 && attemptTimeoutMs >= ATTEMPT_MS_MIN)) {
      throw new RingpostError("bad_request", `timeoutMs must be over 0, attemptTimeoutMs at least ${ATTEMPT_MS_MIN}`);
    }
    // The platform's error for an invalid header would quote the key.
    if (/[^ -~]/.test(apiKey?.trim() ?? "")) throw new RingpostError("bad_request", "apiKey must be one line of ASCII");
    this.#authorization = apiKey && `Bearer ${apiKey.trim()}`;
    this.#timeoutMs = timeoutMs;
    this.#attemptMs = Math.min(attemptTimeoutMs, TIMER_MS_MAX);
    this.#fetch = fetch;
  }

  /**
   * Runs `attempt` until it throws no transient error, or the time is up. Its `ask` calls the current node.
   * @template T
   * @param {CallOptions} options
   * @param {(ask: (call: Call) => Promise<any>) => Promise<T>} attempt
   */
  async repeat({ signal, timeoutMs = this.#timeoutMs }, attempt) {
    const deadline = performance.now() + Math.min(timeoutMs, TIMER_MS_MAX);
    const backoff = createBackoff(10, 50, 1000);
    let definite = true;
    for (;;) {
      signal?.throwIfAborted();
      const index = this.#current;
      try {
        return await attempt((call) => this.#ask(this.#urls[index], call, deadline, signal));
      } catch (error) {
        // Otherwise callers with a short `AbortSignal.timeout` would stay with a hung node for ever.
        if (signal?.reason?.name === "TimeoutError") this.#leave(index);
        signal?.throwIfAborted();
        if (!(error instanceof RingpostError)) throw error;
        error.definite = definite &&= error.definite;
        if (!isTransient(error)) throw error;
        if (error.code !== "rate_limited") this.#leave(index);
        const waitMs = (error.retryAfterMs ?? 0) * (1 + Math.random() / 2) + backoff.next(Math.random());
        // An attempt in the last moment would only replace this error by a timeout.
        if (performance.now() + waitMs + 100 >= deadline) throw error;
        await sleep(waitMs, signal);
      }
    }
  }

  /** Goes on to the next node, once for all calls that fail at this one. @param {number} index */
  #leave(index) {
    if (this.#current === index) this.#current = (index + 1) % this.#urls.length;
  }

  /**
   * Makes one request, and returns what the node has answered.
   * @param {string} url @param {Call} call @param {number} deadline @param {AbortSignal} [outer]
   * @returns {Promise<unknown>}
   */
  async #ask(url, call, deadline, outer) {
    const { method, path, body, read = (response) => response.json() } = call;
    const headers = new Headers(body ? { "content-type": "application/json" } : {});
    for (const [name, value] of Object.entries({ authorization: this.#authorization, ...call.headers })) {
      if (value) headers.set(name, value);
    }
    const [late, answered] = [new AbortController(), new AbortController()];
    this.#waitForSilence(url, call, deadline, answered.signal).then(() => {
      if (!answered.signal.aborted) late.abort(new Error("no answer in time"));
    });
    const signal = outer ? AbortSignal.any([outer, late.signal]) : late.signal;
    try {
      const response = await (this.#fetch ?? fetch)(url + path, { method, headers, body, signal, redirect: "manual" });
      if (!response.ok) throw await errorOf(url, response);
      return await read(response, signal);
    } catch (error) {
      throw error instanceof RingpostError ? error : connectionError(url, error);
    } finally {
      answered.abort();
    }
  }

  /**
   * Resolves when a request should be given up, or is answered.
   * @param {string} url @param {Call} call @param {number} deadline @param {AbortSignal} answered
   */
  async #waitForSilence(url, { isPatient }, deadline, answered) {
    /** @type {Call} */
    const health = { method: "GET", path: "/healthz", read: (response) => response.text() };
    do {
      await sleep(Math.min(this.#attemptMs, deadline - performance.now()), answered);
      if (!isPatient || answered.aborted || performance.now() >= deadline) return;
    } while (await this.#ask(url, health, deadline, answered).then(() => true, () => false));
  }
}

/** @param {string} node */
function baseUrl(node) {
  const url = URL.canParse(node) && new URL(node);
  if (!url || !/^https?:$/.test(url.protocol) || url.href !== url.origin + url.pathname) {
    throw new RingpostError("bad_url", "each of nodes must be an admin address, such as http://127.0.0.1:7201");
  }
  return url.href.replace(/\/+$/, "");
}

/** Returns the error for a request without a complete answer. @param {string} url @param {any} cause */
export function connectionError(url, cause) {
  const definite = NOT_CONNECTED.includes(cause?.cause?.code);
  const message = `${url}: ${cause?.cause?.message || cause?.cause?.code || cause?.message}`;
  const error = new RingpostError(definite ? "unreachable" : "unknown", message, { retry: true, definite });
  return Object.assign(error, { cause });
}

/** Returns the error in the answer of a node or a proxy. @param {string} url @param {Response} response */
async function errorOf(url, response) {
  const { status, headers } = response;
  const said = (await response.json().catch(() => undefined))?.error;
  const code = status === 429 ? "rate_limited" : status >= 500 || status === 408 ? "unknown" : "not_understood";
  const foreign = { code, message: `${url} answers with status ${status}`, retry: code !== "not_understood" };
  const error = refusal(typeof said?.retry === "boolean" ? said : foreign);
  if (status === 401) error.code = "unauthorized";
  // A change that too few nodes have stored may hold all the same. Only an overloaded node has certainly done nothing.
  if (status === 503 && error.retryAfterMs === undefined) error.definite = false;
  error.retryAfterMs ??= Number(headers.get("retry-after")) * 1000 || undefined;
  return error;
}
