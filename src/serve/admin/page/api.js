// HTTP client for the node that served the dashboard. Requests carry the operator's API key.

const TIMEOUT_MS = 20_000;
const STORAGE_KEY = "ringpost-api-key";

/** The API key. It is kept in session storage, so it is discarded when the tab closes. */
export const apiKey = {
  get: () => sessionStorage.getItem(STORAGE_KEY),
  set: (/** @type {string} */ value) => sessionStorage.setItem(STORAGE_KEY, value),
  clear: () => sessionStorage.removeItem(STORAGE_KEY),
};

/** An error response from the node. The message is suitable for display. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Returns the message to display for a failed request.
 * @param {unknown} error
 */
export const errorMessage = (error) => (error instanceof ApiError ? error.message : "The node is not responding.");

/**
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {string} [body] JSON body; if present, the request is a POST
 */
export async function request(path, signal, body) {
  const headers = new Headers(body ? { "Content-Type": "application/json", "X-Ringpost-Dashboard": "1" } : {});
  if (apiKey.get()) headers.set("Authorization", `Bearer ${apiKey.get()}`);
  const response = await fetch(path, { method: body ? "POST" : "GET", headers, body, signal, cache: "no-store" });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  throw new ApiError(response.status, error ? `${error.code}: ${error.message}` : `HTTP status ${response.status}`);
}

/**
 * Sends a request with a timeout and returns the parsed JSON response.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {string} [body]
 */
export async function requestJson(path, signal, body) {
  const response = await request(path, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]), body);
  return response.json();
}

/**
 * Runs `task` in a loop until `signal` aborts, waiting `delayMs()` between runs. Polling is
 * suspended while the tab is hidden.
 * @param {() => number} delayMs
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} task
 * @param {(error: unknown) => void} onError
 */
export async function poll(delayMs, signal, task, onError) {
  while (!signal.aborted) {
    await task().catch((error) => signal.aborted || onError(error));
    await new Promise((resolve) => setTimeout(resolve, delayMs()));
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}
