// The deltas of an answer that wait to be sent, and how they are cut into appends. Sizes count UTF-16 code units.

import { RingpostError } from "../errors.js";

/**
 * A run of text, behind the part that it belongs to. `part` is JSON, and empty if that part is sent already.
 * @typedef {{part: string, text: string}} Run
 */

export class Deltas {
  /** Only the first may lack a part. @type {Run[]} */
  #runs = [];
  /** The first half of a surrogate pair, until the next delta brings the second. */
  #half = "";
  #isList;
  /** Whether the body, with all runs, ends in a text. */
  #takesText;
  /** The size of all that waits. */
  size = 0;

  /** @param {string | readonly {text?: unknown}[]} body what the message begins with */
  constructor(body) {
    this.#isList = typeof body !== "string";
    this.#takesText = typeof body === "string" || typeof body.at(-1)?.text === "string";
  }

  /** Adds a text or a part. Throws if it is neither, or does not fit the form of the body. @param {any} delta */
  push(delta) {
    if (delta === "") return;
    if (typeof delta === "string") {
      if (!this.#takesText) return void this.push({ type: "text", text: delta });
      const text = this.#half + delta;
      this.#half = isFirstHalf(text.slice(-1)) ? text.slice(-1) : "";
      return this.#extend(text.slice(0, text.length - this.#half.length));
    }
    if (!this.#isList || Object.prototype.toString.call(delta) !== "[object Object]") {
      throw new RingpostError("bad_request", "pipe takes strings, and objects with `body: []`. Decode bytes first");
    }
    this.endText();
    this.#takesText = typeof delta.text === "string";
    const mend = (/** @type {string} */ _, /** @type {unknown} */ value) =>
      typeof value === "string" ? wellFormed(value) : value;
    const part = JSON.stringify(this.#takesText ? { ...delta, text: "" } : delta, mend);
    this.#runs.push({ part, text: "" });
    this.size += part.length;
    if (this.#takesText) this.push(delta.text);
  }

  /** Gives up waiting for the second half of a surrogate pair. */
  endText() {
    this.#extend(this.#half);
    this.#half = "";
  }

  /** @param {string} text */
  #extend(text) {
    if (!text) return;
    if (this.#runs.length === 0) this.#runs.push({ part: "", text: "" });
    this.#runs[this.#runs.length - 1].text += wellFormed(text);
    this.size += text.length;
  }

  /**
   * Returns the next append. It exceeds `sizeMax` only to keep a part or a character whole.
   * @param {number} sizeMax at least 1
   * @returns {{fields: {text: string} | {parts: Record<string, unknown>[]}, size: number}}
   */
  peek(sizeMax) {
    // A node adds parts before text, so the text of an earlier part needs an append of its own.
    if (!this.#runs[0]?.part) {
      const text = beginning(this.#runs[0]?.text ?? "", sizeMax);
      return { fields: { text }, size: text.length };
    }
    const parts = [];
    let size = 0;
    for (const run of this.#runs) {
      if (size > 0 && size + run.part.length > sizeMax) break;
      const text = beginning(run.text, Math.max(0, sizeMax - size - run.part.length));
      parts.push({ ...JSON.parse(run.part), ...(text && { text }) });
      size += run.part.length + text.length;
    }
    return { fields: { parts }, size };
  }

  /** Removes what `peek` has returned. More may have been pushed since. @param {number} size */
  drop(size) {
    this.size -= size;
    while (size > 0) {
      const { part, text } = this.#runs[0];
      const rest = text.slice(size - part.length);
      if (rest) this.#runs[0] = { part: "", text: rest };
      else this.#runs.shift();
      size -= part.length + text.length;
    }
  }
}

const isFirstHalf = (/** @type {string} */ unit) => unit >= "\ud800" && unit <= "\udbff";

/** Replaces lone surrogates, which UTF-8 cannot express. @param {string} text */
const wellFormed = (text) => text.replace(/\p{Surrogate}/gu, "\ufffd");

/** @param {string} text @param {number} size */
const beginning = (text, size) => text.slice(0, isFirstHalf(text.charAt(size - 1)) ? size + 1 : size);
