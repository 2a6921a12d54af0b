// Standing requests: per-connection state, such as joined rooms and presence subscriptions, that
// must be requested again on every new connection.

/**
 * The state of a standing request on the current connection.
 * @typedef {{stage: "inactive" | "pending" | "active"}} Stage
 */

/**
 * A set of rooms or presence subscriptions, by key.
 * @template {Stage} T
 * @extends {Map<string, T>}
 */
export class StandingRequests extends Map {
  /** Marks all entries inactive after the connection is lost. */
  offline() {
    for (const entry of this.values()) entry.stage = "inactive";
  }

  /** Returns the keys that still need to be requested. */
  inactiveKeys() {
    return [...this.keys()].filter((key) => this.get(key)?.stage === "inactive");
  }

  /** @param {string} key */
  markPending(key) {
    const entry = this.get(key);
    if (entry) entry.stage = "pending";
  }

  /**
   * Returns the entry if its request is pending.
   * @param {string} key
   */
  getPending(key) {
    const entry = this.get(key);
    return entry?.stage === "pending" ? entry : undefined;
  }

  /**
   * Handles a rejected request. Keeps the entry if `retry` is set, and deletes it otherwise.
   * Returns `false` if no request was pending.
   * @param {string} key
   * @param {boolean} retry
   */
  reject(key, retry) {
    const entry = this.getPending(key);
    if (!entry) return false;
    entry.stage = "inactive";
    if (!retry) this.delete(key);
    return true;
  }
}
