// Detects lost, duplicated and reordered messages.
//
// Messages are numbered from 0 in the order they are sent. A *lane* is the sequence of messages
// from one user to another. Within a lane, every message must arrive exactly once and in order. The
// same applies to the words of a streaming response.

/** An accepted message counts as lost once a connected recipient has waited this long for it. */
export const LOST_MS = 15_000;

/**
 * @typedef {{
 *   lane: string, sentAt: number, state: "sent" | "accepted" | "rejected", received: boolean,
 * }} Entry
 */
/** @typedef {{id: string, body: any, state?: string}} Text */

/**
 * Returns the text that appends extend: the body itself, or the text of its last part.
 * @param {Text} message
 * @returns {string}
 */
const streamedText = ({ body }) => (Array.isArray(body) ? (body.at(-1)?.text ?? "") : body);

export class Ledger {
  /**
   * Messages that are still awaiting acceptance or delivery, by number.
   * @type {Map<number, Entry>}
   */
  #unsettled = new Map();
  /**
   * The highest number received, by lane.
   * @type {Map<string, number>}
   */
  #last = new Map();
  #nextNumber = 0;
  /** Number of streaming responses that were missing words. */
  gaps = 0;
  sent = 0;
  received = 0;
  rejected = 0;
  duplicated = 0;
  reordered = 0;
  /** The highest end-to-end latency so far. */
  longestMs = 0;

  /**
   * Records a sent message and returns its number.
   * @param {string} lane
   * @param {number} now in milliseconds
   */
  send(lane, now) {
    this.#unsettled.set(this.#nextNumber, { lane, sentAt: now, state: "sent", received: false });
    this.sent += 1;
    return this.#nextNumber++;
  }

  /**
   * Stops tracking an undelivered message, as if it had never been sent.
   * @param {number} number
   */
  withdraw(number) {
    if (this.#unsettled.get(number)?.received !== false) return;
    this.#unsettled.delete(number);
    this.sent -= 1;
  }

  /**
   * Checks the text that a recipient assembled from appends against the text stored on the node.
   * @param {string} assembled
   * @param {string} stored
   */
  compare(assembled, stored) {
    if (stored.startsWith(assembled)) return;
    // Every mismatch is counted. The first wrong word decides whether it is a duplicate or a gap.
    const [words, expected] = [assembled, stored].map((text) => text.split(" "));
    const wrong = words.findIndex((word, index) => word !== expected[index]);
    if (words[wrong] === words[wrong - 1]) this.duplicated += 1;
    else this.gaps += 1;
  }

  /**
   * Records a receipt.
   * @param {number} number
   * @param {"accepted" | "rejected"} state
   */
  settle(number, state) {
    if (state === "rejected") this.rejected += 1;
    this.#update(number, { state });
  }

  /**
   * Records a delivery.
   * @param {number} number
   * @param {number} now
   */
  receive(number, now) {
    const entry = this.#unsettled.get(number);
    if (!entry || entry.received) {
      this.duplicated += 1;
      return;
    }
    const last = this.#last.get(entry.lane) ?? -1;
    this.received += 1;
    this.longestMs = Math.max(this.longestMs, now - entry.sentAt);
    if (number < last) this.reordered += 1;
    this.#last.set(entry.lane, Math.max(last, number));
    this.#update(number, { received: true });
  }

  /**
   * @param {number} number
   * @param {Partial<Entry>} change
   */
  #update(number, change) {
    const entry = this.#unsettled.get(number);
    if (!entry) return;
    Object.assign(entry, change);
    if (entry.received && entry.state === "accepted") this.#unsettled.delete(number);
  }

  /**
   * Counts accepted messages that were overtaken by a later one, or that a connected recipient did
   * not receive within `LOST_MS`.
   * @param {number} now
   * @param {(lane: string) => number} connectedSince returns when the lane's recipient connected,
   *   in milliseconds, or infinity if it is disconnected
   */
  lost(now, connectedSince) {
    const lost = [...this.#unsettled].filter(([number, { lane, sentAt, state, received }]) => {
      const isLate = now - Math.max(sentAt, connectedSince(lane)) > LOST_MS;
      return state === "accepted" && !received && (isLate || number < (this.#last.get(lane) ?? -1));
    });
    return lost.length;
  }

  /** Counts messages that have been neither received nor rejected. */
  pending() {
    return [...this.#unsettled.values()].filter(({ state, received }) => !received && state !== "rejected").length;
  }
}

/**
 * Records one client's chat messages in a `Ledger`. A later client for the same user loads those
 * messages from history, so it does not inherit any expected deliveries.
 */
export class ChatTracker {
  #ledger;
  /**
   * Ledger numbers of the messages addressed to this client, by message ID.
   * @type {Map<string, number>}
   */
  #numbers = new Map();
  /**
   * The text received so far for each open message, by message ID.
   * @type {Map<string, string>}
   */
  #texts = new Map();

  /** @param {Ledger} ledger */
  constructor(ledger) {
    this.#ledger = ledger;
  }

  /**
   * Registers a message that this client must receive, and returns its number.
   * @param {string} id
   * @param {string} lane
   * @param {number} now
   */
  expect(id, lane, now) {
    const number = this.#ledger.send(lane, now);
    this.#numbers.set(id, number);
    return number;
  }

  /**
   * @param {Text} message
   * @param {number} now
   */
  message(message, now) {
    const number = this.#numbers.get(message.id);
    if (number !== undefined) this.#ledger.receive(number, now);
    this.#trackText(message);
  }

  /** @param {{target: string, text?: string}} change */
  appended({ target, text = "" }) {
    if (this.#texts.has(target)) this.#texts.set(target, this.#texts.get(target) + text);
  }

  /**
   * Verifies the text received so far. Every open message ends with a `changed` event.
   * @param {{message: Text}} change
   */
  changed({ message }) {
    const text = this.#texts.get(message.id);
    if (text !== undefined && message.state !== "edited" && message.state !== "deleted") this.#ledger.compare(text, streamedText(message));
    this.#trackText(message);
  }

  /** Stops waiting for undelivered messages. Called when the client closes. */
  close() {
    for (const number of this.#numbers.values()) this.#ledger.withdraw(number);
  }

  /** @param {Text} message */
  #trackText(message) {
    if (message.state === "open") this.#texts.set(message.id, streamedText(message));
    else this.#texts.delete(message.id);
  }
}
