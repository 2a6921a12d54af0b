// State that belongs to a connection and has to be requested again on the next one.

/**
 * `stage`: its state on the current connection.
 * @typedef {{stage: "out" | "asked" | "in"}} Stage
 */

/**
 * All rooms, or all presence subscriptions, by key.
 * @template {Stage} T
 * @extends {Map<string, T>}
 */
export class Standing extends Map {
  /** Resets all after the end of a connection. */
  offline() {
    for (const one of this.values()) one.stage = "out";
  }

  /** Returns the keys that have to be requested. */
  unasked() {
    return [...this.keys()].filter((key) => this.get(key)?.stage === "out");
  }

  /** @param {string} key */
  asking(key) {
    const one = this.get(key);
    if (one) one.stage = "asked";
  }

  /** Returns an entry with a pending request. @param {string} key */
  asked(key) {
    const one = this.get(key);
    return one?.stage === "asked" ? one : undefined;
  }

  /**
   * Handles a refusal: keeps the entry for another request, or deletes it. Returns `false` if no request was pending.
   * @param {string} key @param {boolean} again
   */
  refused(key, again) {
    const one = this.asked(key);
    if (one) one.stage = "out";
    if (one && !again) this.delete(key);
    return !!one;
  }
}
