// One message of a conversation, with its state, its reactions, its receipts and its buttons.

import { nameOf, partsOf, piecesOf, REACTIONS, textOf, timeOf, userOf } from "./desk.js";
import { arrange, copyOf, find, make, write } from "./dom.js";

/** @typedef {import("./desk.js").ChatMessage} ChatMessage */
/** @typedef {"edit" | "delete" | "cancel" | "react" | "retry" | "discard"} Action */

/** @type {Record<string, string>} */
const STATES = { edited: "edited", cancelled: "stopped", timed_out: "timed out" };

export class Bubble {
  root = copyOf("bubble-template");
  /** As it was drawn last. @type {ChatMessage | undefined} */
  #message;
  /** The buttons of its reactions, by name. @type {Map<string, HTMLButtonElement>} */
  #reactions = new Map();
  #user;
  #find = (/** @type {string} */ selector) => find(this.root, selector);

  /**
   * @param {string} user the reader
   * @param {(action: Action, message: ChatMessage, reaction: string) => void} act called for its buttons
   */
  constructor(user, act) {
    this.#user = user;
    this.#find(".choices").append(...REACTIONS.map(reactionButton));
    this.root.addEventListener("click", ({ target }) => {
      const { action, name = "" } = /** @type {Element} */ (target).closest("button")?.dataset ?? {};
      if (!action || !this.#message) return;
      this.#offer(action === "choose" && this.#find(".choices").hidden);
      // The button is hidden or may go, and would take the keyboard's focus with it.
      if (action === "react") this.#find("[data-action=choose]").focus({ preventScroll: true });
      if (action !== "choose") act(/** @type {Action} */ (action), this.#message, name);
    });
  }

  /** Shows or hides the reactions to choose from. @param {boolean} isShown */
  #offer(isShown) {
    this.#find(".choices").hidden = !isShown;
    this.#find("[data-action=choose]").ariaExpanded = String(isShown);
  }

  /**
   * @param {ChatMessage} message
   * @param {{readers: string[], note: Element | string, isConnected: boolean}} around the others who have read it; its route
   */
  draw(message, { readers, note, isConnected }) {
    const { from, state, offset, mentions = [] } = (this.#message = message);
    const isMine = !offset || from === this.#user;
    const canChange = !!offset && state !== "deleted";
    this.root.className = `bubble ${isMine ? "mine" : "theirs"} ${mentions.includes(this.#user) ? "mentioned" : ""}`;
    Object.assign(this.root.dataset, { from, state: state ?? "complete" });
    write(this.#find(".from"), from);
    const pieces = piecesOf(textOf(message));
    write(this.#find(".text"), ...pieces.map((piece, index) => (index % 2 && mentions.includes(userOf(piece)) ? make("b", "mention", piece) : piece)));
    this.#drawTool(message);
    this.#drawReactions(message);
    write(this.#find("time"), timeOf(message));
    write(this.#find(".state"), STATES[state ?? ""] ?? "");
    const receipt =
      message.state === "failed" ? `Not sent: ${message.error?.message}`
      : !offset ? (isConnected ? "sending…" : "waits for a connection")
      : !isMine || !canChange ? ""
      : readers.length ? `✓✓ read by ${readers.map(nameOf).join(", ")}`
      : "✓ sent";
    write(this.#find(".receipt"), receipt);
    this.#find(".receipt").classList.toggle("read", readers.length > 0);
    write(this.#find(".note"), state === "deleted" ? "" : note);
    this.#find(".actions").hidden = !canChange;
    const offered = { edit: isMine, delete: isMine, cancel: state === "open", retry: state === "failed", discard: state === "failed" };
    for (const [action, isOffered] of Object.entries(offered)) this.#find(`[data-action=${action}]`).hidden = !isOffered;
  }

  /** @param {ChatMessage} message */
  #drawTool(message) {
    const [[call], [result]] = [partsOf(message, "tool-call"), partsOf(message, "tool-result")];
    const tool = this.#find(".tool");
    tool.hidden = !call;
    tool.dataset.progress = result ? "done" : message.state === "open" ? "running" : "stopped";
    write(find(tool, "code"), call ? `${call.name}()` : "");
    write(find(tool, ".output"), result?.output ?? (message.state === "open" ? "running…" : "stopped"));
  }

  /** @param {ChatMessage} message */
  #drawReactions({ reactions = {} }) {
    const before = this.#reactions;
    this.#reactions = new Map();
    for (const [name, { count, users, mine }] of Object.entries(reactions)) {
      const button = before.get(name) ?? reactionButton(name);
      write(button, name, " ", make("b", "", String(count)));
      Object.assign(button, { ariaPressed: String(mine), title: users.map(nameOf).join(", ") });
      this.#reactions.set(name, button);
    }
    arrange(this.#find(".reactions"), [...this.#reactions.values()]);
  }
}

/** @param {string} name */
function reactionButton(name) {
  const button = make("button", "", name);
  button.type = "button";
  Object.assign(button.dataset, { action: "react", name });
  return button;
}
