// Message deduplication.

/** A bounded set of composite keys. When it is full, adding a key evicts the oldest. */
export class Seen {
  /** @type {Set<string>} */
  #keys = new Set();
  #max;

  /** @param {number} max */
  constructor(max) {
    this.#max = max;
  }

  /** @param {string[]} parts the components of the key */
  has(...parts) {
    return this.#keys.has(JSON.stringify(parts));
  }

  /**
   * Adds a key. Returns whether it is new.
   * @param {string[]} parts
   */
  add(...parts) {
    if (this.has(...parts)) return false;
    const [oldest] = this.#keys.add(JSON.stringify(parts));
    if (this.#keys.size > this.#max) this.#keys.delete(oldest);
    return true;
  }
}
