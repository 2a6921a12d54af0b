// Tracks messages to find lost, repeated and disordered ones. Messages are numbered from 0. Those from one user to another, a lane,
// must arrive in their order, each once. So must the words of a text that grows.

/** An accepted message counts as lost if its reader is connected and has not received it after this time. */
export const LOST_MS = 15_000;

/** @typedef {{lane: string, sentAt: number, state: "sent" | "accepted" | "refused", received: boolean}} Entry */
/** @typedef {{id: string, body: any, state?: string}} Text */

/** Returns the text that appends extend: the body, or that of its last part. @param {Text} message @returns {string} */
const growingText = ({ body }) => (Array.isArray(body) ? (body.at(-1)?.text ?? "") : body);

export class Ledger {
  /** Messages that are not both accepted and received, by number. @type {Map<number, Entry>} */
  #open = new Map();
  /** The highest number received, by lane. @type {Map<string, number>} */
  #last = new Map();
  #numbers = 0;
  /** Number of growing texts that have lacked words. */
  holes = 0;
  sent = 0;
  received = 0;
  refused = 0;
  twice = 0;
  disordered = 0;
  /** Longest time to a reader. */
  longestMs = 0;

  /** Adds a message and returns its number. @param {string} lane @param {number} now in milliseconds */
  send(lane, now) {
    this.#open.set(this.#numbers, { lane, sentAt: now, state: "sent", received: false });
    this.sent += 1;
    return this.#numbers++;
  }

  /** Stops waiting for a message, as if it had not been sent, unless it was received. @param {number} number */
  withdraw(number) {
    if (this.#open.get(number)?.received !== false) return;
    this.#open.delete(number);
    this.sent -= 1;
  }

  /**
   * Compares the start of a text, as a reader has put it together, with the text at the node.
   * @param {string} start @param {string} whole
   */
  compare(start, whole) {
    if (whole.startsWith(start)) return;
    // Any wrong text is counted. Its first wrong word says how.
    const [words, wanted] = [start, whole].map((text) => text.split(" "));
    const wrong = words.findIndex((word, index) => word !== wanted[index]);
    if (words[wrong] === words[wrong - 1]) this.twice += 1;
    else this.holes += 1;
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
    const entry = this.#open.get(number);
    if (!entry) return;
    Object.assign(entry, change);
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

/** The chats of one client, in a ledger. A later client of the user loads them from the history, and expects nothing. */
export class ChatAccount {
  #ledger;
  /** The ledger's numbers of the messages that were written for this client, by id. @type {Map<string, number>} */
  #numbers = new Map();
  /** The texts of open messages, by id. @type {Map<string, string>} */
  #texts = new Map();

  /** @param {Ledger} ledger */
  constructor(ledger) {
    this.#ledger = ledger;
  }

  /** Adds a message that has to arrive, and returns its number. @param {string} id @param {string} lane @param {number} now */
  expect(id, lane, now) {
    const number = this.#ledger.send(lane, now);
    this.#numbers.set(id, number);
    return number;
  }

  /** @param {Text} message @param {number} now */
  message(message, now) {
    const number = this.#numbers.get(message.id);
    if (number !== undefined) this.#ledger.receive(number, now);
    this.#keep(message);
  }

  /** @param {{target: string, text?: string}} change */
  appended({ target, text = "" }) {
    if (this.#texts.has(target)) this.#texts.set(target, this.#texts.get(target) + text);
  }

  /** Checks the words so far. Every open message ends with such a change. @param {{message: Text}} change */
  changed({ message }) {
    const text = this.#texts.get(message.id);
    if (text !== undefined && message.state !== "edited" && message.state !== "deleted") this.#ledger.compare(text, growingText(message));
    this.#keep(message);
  }

  /** Stops waiting for messages, because the client has ended. */
  close() {
    for (const number of this.#numbers.values()) this.#ledger.withdraw(number);
  }

  /** @param {Text} message */
  #keep(message) {
    if (message.state === "open") this.#texts.set(message.id, growingText(message));
    else this.#texts.delete(message.id);
  }
}
