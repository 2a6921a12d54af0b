// One message of a conversation, with its state, its receipts and its buttons.

import { textOf, timeOf } from "./desk.js";
import { copyOf, find, write } from "./dom.js";

/** @typedef {import("./desk.js").StoredMessage} StoredMessage */
/** @typedef {"edit" | "delete" | "cancel"} Action */

/** @type {Record<string, string>} */
const STATES = { edited: "edited", cancelled: "stopped", timed_out: "timed out" };

export class Bubble {
  root = copyOf("bubble-template");
  /** As it was drawn last. @type {StoredMessage | undefined} */
  #message;

  /** @param {boolean} isMine @param {(action: Action, message: StoredMessage) => void} act called for its buttons */
  constructor(isMine, act) {
    this.root.classList.add(isMine ? "mine" : "theirs");
    for (const button of this.root.querySelectorAll("button")) {
      button.addEventListener("click", () => this.#message && act(/** @type {Action} */ (button.dataset.action), this.#message));
    }
  }

  /** @param {StoredMessage} message @param {string[]} readers the others who have read it @param {Element | string} note */
  draw(message, readers, note) {
    const { from, state } = (this.#message = message);
    const canChange = this.root.classList.contains("mine") && state !== "deleted";
    Object.assign(this.root.dataset, { from, state: state ?? "complete" });
    write(find(this.root, ".from"), from);
    write(find(this.root, ".text"), textOf(message));
    write(find(this.root, "time"), timeOf(message));
    write(find(this.root, ".state"), STATES[state ?? ""] ?? "");
    write(find(this.root, ".receipt"), !canChange ? "" : readers.length ? `✓✓ read by ${readers.join(", ")}` : "✓ sent");
    find(this.root, ".receipt").classList.toggle("read", readers.length > 0);
    write(find(this.root, ".note"), state === "deleted" ? "" : note);
    find(this.root, ".actions").hidden = !canChange;
    find(this.root, "[data-action=cancel]").hidden = state !== "open";
  }

  /** Draws a message that the room does not have yet. @param {string} text */
  drawPending(text) {
    this.root.dataset.state = "pending";
    write(find(this.root, ".text"), text);
    write(find(this.root, ".receipt"), "sending…");
  }
}
