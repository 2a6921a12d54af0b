// Requests to the node that served the page, with the operator's API key.

const TIMEOUT_MS = 20_000;
const KEY = "ringpost-api-key";

/** The API key, in the storage of the browser's tab. */
export const key = {
  get: () => sessionStorage.getItem(KEY),
  set: (/** @type {string} */ value) => sessionStorage.setItem(KEY, value),
  forget: () => sessionStorage.removeItem(KEY),
};

/** A request that was refused, with the reason for people. */
export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Returns the words for a failed request. @param {unknown} error */
export const reasonOf = (error) => (error instanceof Refusal ? error.message : "The node does not answer.");

/** @param {string} path @param {AbortSignal} signal @param {string} [body] JSON, for a POST */
export async function request(path, signal, body) {
  const headers = new Headers(body ? { "Content-Type": "application/json", "X-Ringpost-Dashboard": "1" } : {});
  if (key.get()) headers.set("Authorization", `Bearer ${key.get()}`);
  const response = await fetch(path, { method: body ? "POST" : "GET", headers, body, signal, cache: "no-store" });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  throw new Refusal(response.status, error ? `${error.code}: ${error.message}` : `HTTP status ${response.status}`);
}

/** Returns the JSON of the answer. @param {string} path @param {AbortSignal} signal @param {string} [body] */
export async function call(path, signal, body) {
  const response = await request(path, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]), body);
  return response.json();
}

/**
 * Runs a task again and again, with a pause after each run, until `signal` aborts. A hidden tab starts no run.
 * @param {() => number} pauseMs @param {AbortSignal} signal @param {() => Promise<void>} task @param {(error: unknown) => void} onError
 */
export async function repeat(pauseMs, signal, task, onError) {
  while (!signal.aborted) {
    await task().catch((error) => signal.aborted || onError(error));
    await new Promise((resolve) => setTimeout(resolve, pauseMs()));
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}
