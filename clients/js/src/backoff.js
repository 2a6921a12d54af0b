// Exponential backoff with full jitter. See "Exponential Backoff and Jitter" (AWS Architecture
// Blog, 2015).

/**
 * Each delay is random between `min` and a ceiling that starts at `first` and doubles up to `max`.
 * All values are in milliseconds.
 * @param {number} min
 * @param {number} first
 * @param {number} max
 */
export function createBackoff(min, first, max) {
  first = Math.max(min, first);
  let ceiling = first;
  return {
    /**
     * Returns the next delay.
     * @param {number} random uniformly distributed between 0 and 1
     */
    next(random) {
      const delay = min + (ceiling - min) * random;
      ceiling = Math.min(ceiling * 2, Math.max(first, max));
      return delay;
    },

    /** Resets the ceiling after a success. */
    reset: () => void (ceiling = first),
  };
}
