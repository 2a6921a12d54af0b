// Buffers the deltas of a streaming response and splits them into appends. All sizes are in UTF-16
// code units.

import { RingpostError } from "../errors.js";

/**
 * A part and the text that follows it. `part` is serialized JSON, or empty if the part has already
 * been sent.
 * @typedef {{part: string, text: string}} Run
 */

export class Deltas {
  /**
   * Only the first run can have an empty `part`.
   * @type {Run[]}
   */
  #runs = [];
  /** A trailing high surrogate, held back until the next delta completes the pair. */
  #highSurrogate = "";
  #isList;
  /** Whether the body, including buffered runs, ends in text that a string delta can extend. */
  #endsInText;
  /** Total size of the buffered runs. */
  size = 0;

  /** @param {string | readonly {text?: unknown}[]} body the initial message body */
  constructor(body) {
    this.#isList = typeof body !== "string";
    this.#endsInText = typeof body === "string" || typeof body.at(-1)?.text === "string";
  }

  /**
   * Buffers a string or a part, and skips `null` and `undefined`. Throws for any other value, or
   * for a part if the body is a string.
   * @param {any} delta
   */
  push(delta) {
    if ((delta ?? "") === "") return;
    if (typeof delta === "string") {
      if (!this.#endsInText) return void this.push({ type: "text", text: delta });
      const text = this.#highSurrogate + delta;
      this.#highSurrogate = isHighSurrogate(text.slice(-1)) ? text.slice(-1) : "";
      return this.#extend(text.slice(0, text.length - this.#highSurrogate.length));
    }
    if (!this.#isList || Object.prototype.toString.call(delta) !== "[object Object]") {
      throw new RingpostError(
        "bad_request",
        "pipe accepts strings, or objects if `body` is an array. Decode bytes first",
      );
    }
    this.endText();
    this.#endsInText = typeof delta.text === "string";
    const replacer = (/** @type {string} */ _, /** @type {unknown} */ value) =>
      typeof value === "string" ? wellFormed(value) : value;
    const part = JSON.stringify(this.#endsInText ? { ...delta, text: "" } : delta, replacer);
    this.#runs.push({ part, text: "" });
    this.size += part.length;
    if (this.#endsInText) this.push(delta.text);
  }

  /** Flushes a held-back high surrogate whose pair will never be completed. */
  endText() {
    this.#extend(this.#highSurrogate);
    this.#highSurrogate = "";
  }

  /** @param {string} text */
  #extend(text) {
    if (!text) return;
    if (this.#runs.length === 0) this.#runs.push({ part: "", text: "" });
    this.#runs[this.#runs.length - 1].text += wellFormed(text);
    this.size += text.length;
  }

  /**
   * Returns the next append without consuming it. It exceeds `sizeMax` only to avoid splitting a
   * part or a surrogate pair.
   * @param {number} sizeMax at least 1
   * @returns {{fields: {text: string} | {parts: Record<string, unknown>[]}, size: number}}
   */
  peek(sizeMax) {
    // Nodes apply an append's parts before its text, so text that belongs to an already sent part
    // needs its own append.
    if (!this.#runs[0]?.part) {
      const text = prefix(this.#runs[0]?.text ?? "", sizeMax);
      return { fields: { text }, size: text.length };
    }
    const parts = [];
    let size = 0;
    for (const run of this.#runs) {
      if (size > 0 && size + run.part.length > sizeMax) break;
      const text = prefix(run.text, Math.max(0, sizeMax - size - run.part.length));
      parts.push({ ...JSON.parse(run.part), ...(text && { text }) });
      size += run.part.length + text.length;
    }
    return { fields: { parts }, size };
  }

  /**
   * Consumes the data that `peek` returned. More may have been pushed in the meantime.
   * @param {number} size
   */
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

const isHighSurrogate = (/** @type {string} */ unit) => unit >= "\ud800" && unit <= "\udbff";

/**
 * Replaces lone surrogates, which cannot be encoded as UTF-8.
 * @param {string} text
 */
const wellFormed = (text) => text.replace(/\p{Surrogate}/gu, "\ufffd");

/**
 * Returns the first `size` code units, plus one if needed to complete a surrogate pair.
 * @param {string} text
 * @param {number} size
 */
const prefix = (text, size) =>
  text.slice(0, isHighSurrogate(text.charAt(size - 1)) ? size + 1 : size);
