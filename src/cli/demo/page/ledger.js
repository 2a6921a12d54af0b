// Tracks messages to find lost, repeated and disordered ones. Messages are numbered from 0. Those from one user to another, a lane,
// must arrive in their order, each once.

/** An accepted message counts as lost if its reader is connected and has not received it after this time. */
export const LOST_MS = 15_000;

/** @typedef {{lane: string, sentAt: number, state: "sent" | "accepted" | "refused", received: boolean}} Entry */

export class Ledger {
  /** Messages that are not both accepted and received, by number. @type {Map<number, Entry>} */
  #open = new Map();
  /** The highest number received, by lane. @type {Map<string, number>} */
  #last = new Map();
  sent = 0;
  received = 0;
  refused = 0;
  twice = 0;
  disordered = 0;
  /** Longest time to a reader. */
  longestMs = 0;

  /** Adds a message and returns its number. @param {string} lane @param {number} now in milliseconds */
  send(lane, now) {
    this.#open.set(this.sent, { lane, sentAt: now, state: "sent", received: false });
    this.sent += 1;
    return this.sent - 1;
  }

  /** Records a receipt. @param {number} number @param {"accepted" | "refused"} state */
  settle(number, state) {
    if (state === "refused") this.refused += 1;
    this.#change(number, { state });
  }

  /** Records an arrival. @param {number} number @param {number} now */
  receive(number, now) {
    const entry = this.#open.get(number);
    if (!entry || entry.received) {
      this.twice += 1;
      return;
    }
    const last = this.#last.get(entry.lane) ?? -1;
    this.received += 1;
    this.longestMs = Math.max(this.longestMs, now - entry.sentAt);
    if (number < last) this.disordered += 1;
    this.#last.set(entry.lane, Math.max(last, number));
    this.#change(number, { received: true });
  }

  /** @param {number} number @param {Partial<Entry>} change */
  #change(number, change) {
    const entry = Object.assign(/** @type {Entry} */ (this.#open.get(number)), change);
    if (entry.received && entry.state === "accepted") this.#open.delete(number);
  }

  /**
   * Counts accepted messages that were overtaken by a later one, or that a connected reader has not received in time.
   * @param {number} now
   * @param {(lane: string) => number} readyFor when the reader connected, in milliseconds; infinite if it is not connected
   */
  lost(now, readyFor) {
    const lost = [...this.#open].filter(([number, { lane, sentAt, state, received }]) => {
      const isLate = now - Math.max(sentAt, readyFor(lane)) > LOST_MS;
      return state === "accepted" && !received && (isLate || number < (this.#last.get(lane) ?? -1));
    });
    return lost.length;
  }

  /** Counts messages that are neither received nor refused. */
  underWay() {
    return [...this.#open.values()].filter(({ state, received }) => !received && state !== "refused").length;
  }
}
