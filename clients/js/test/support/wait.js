// Helpers for waiting with a deadline.

export const TIMEOUT_MS = 20_000;
/**
 * Timeout for process startup. A busy or cold machine may have to load the binary from a slow disk.
 */
export const START_MS = 60_000;

/**
 * Waits until `condition` returns a truthy value, and returns that value.
 * @template T
 * @param {string} what describes the condition in the error message
 * @param {() => T | Promise<T>} condition
 * @returns {Promise<NonNullable<T>>}
 */
export async function until(what, condition, timeoutMs = TIMEOUT_MS) {
  const deadline = performance.now() + timeoutMs;
  for (;;) {
    const value = await condition();
    if (value) return value;
    if (performance.now() > deadline) throw new Error(`timed out after ${timeoutMs} ms: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 10));
  }
}

/**
 * Returns the promise's value, or rejects after `timeoutMs`.
 * @template T
 * @param {string} what
 * @param {Promise<T>} promise
 * @returns {Promise<T>}
 */
export function within(what, promise, timeoutMs = TIMEOUT_MS) {
  /** @type {NodeJS.Timeout} */
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`timed out after ${timeoutMs} ms: ${what}`)), timeoutMs);
  });
  return /** @type {Promise<T>} */ (Promise.race([promise, timeout]).finally(() => clearTimeout(timer)));
}
