// A message bubble: the text, delivery state, reactions, read receipts and action buttons.

import { displayName, mentionedUser, partsOf, REACTIONS, splitMentions, textOf, timeOf } from "./desk.js";
import { cloneTemplate, find, make, setChildren, write } from "./dom.js";

/** @typedef {import("./desk.js").ChatMessage} ChatMessage */
/** @typedef {"edit" | "delete" | "cancel" | "react" | "retry" | "discard"} Action */

/** @type {Record<string, string>} */
const STATES = { edited: "edited", cancelled: "stopped", timed_out: "timed out" };

export class Bubble {
  root = cloneTemplate("bubble-template");
  /**
   * The most recently rendered message.
   * @type {ChatMessage | undefined}
   */
  #message;
  /**
   * Reaction buttons, by reaction name.
   * @type {Map<string, HTMLButtonElement>}
   */
  #reactions = new Map();
  #user;
  #find = (/** @type {string} */ selector) => find(this.root, selector);

  /**
   * @param {string} user the user viewing the message
   * @param {(action: Action, message: ChatMessage, reaction: string) => void} onAction called when
   *   one of the bubble's buttons is clicked
   */
  constructor(user, onAction) {
    this.#user = user;
    this.#find(".choices").append(...REACTIONS.map(reactionButton));
    this.root.addEventListener("click", ({ target }) => {
      const { action, name = "" } = /** @type {Element} */ (target).closest("button")?.dataset ?? {};
      if (!action || !this.#message) return;
      this.#showPicker(action === "choose" && this.#find(".choices").hidden);
      // The clicked button is now hidden or may be removed, so move keyboard focus off it.
      if (action === "react") this.#find("[data-action=choose]").focus({ preventScroll: true });
      if (action !== "choose") onAction(/** @type {Action} */ (action), this.#message, name);
    });
  }

  /**
   * Shows or hides the reaction picker.
   * @param {boolean} isShown
   */
  #showPicker(isShown) {
    this.#find(".choices").hidden = !isShown;
    this.#find("[data-action=choose]").ariaExpanded = String(isShown);
  }

  /**
   * @param {ChatMessage} message
   * @param {{readers: string[], note: Element | string, isConnected: boolean}} context `readers`
   *   are the other users who have read the message, and `note` is its route or replica count
   */
  draw(message, { readers, note, isConnected }) {
    const { from, state, offset, mentions = [] } = (this.#message = message);
    const isMine = !offset || from === this.#user;
    const canChange = !!offset && state !== "deleted";
    this.root.className = `bubble ${isMine ? "mine" : "theirs"} ${mentions.includes(this.#user) ? "mentioned" : ""}`;
    Object.assign(this.root.dataset, { from, state: state ?? "complete" });
    write(this.#find(".from"), from);
    const segments = splitMentions(textOf(message));
    write(this.#find(".text"), ...segments.map((segment, index) => (index % 2 && mentions.includes(mentionedUser(segment)) ? make("b", "mention", segment) : segment)));
    this.#drawTool(message);
    this.#drawReactions(message);
    write(this.#find("time"), timeOf(message));
    write(this.#find(".state"), STATES[state ?? ""] ?? "");
    const receipt =
      message.state === "failed" ? `Not sent: ${message.error?.message}`
      : !offset ? (isConnected ? "sending…" : "waiting for connection")
      : !isMine || !canChange ? ""
      : readers.length ? `✓✓ read by ${readers.map(displayName).join(", ")}`
      : "✓ sent";
    write(this.#find(".receipt"), receipt);
    this.#find(".receipt").classList.toggle("read", readers.length > 0);
    write(this.#find(".note"), state === "deleted" ? "" : note);
    this.#find(".actions").hidden = !canChange;
    const visible = { edit: isMine, delete: isMine, cancel: state === "open", retry: state === "failed", discard: state === "failed" };
    for (const [action, isVisible] of Object.entries(visible)) this.#find(`[data-action=${action}]`).hidden = !isVisible;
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
    const previous = this.#reactions;
    this.#reactions = new Map();
    for (const [name, { count, users, mine }] of Object.entries(reactions)) {
      const button = previous.get(name) ?? reactionButton(name);
      write(button, name, " ", make("b", "", String(count)));
      Object.assign(button, { ariaPressed: String(mine), title: users.map(displayName).join(", ") });
      this.#reactions.set(name, button);
    }
    setChildren(this.#find(".reactions"), [...this.#reactions.values()]);
  }
}

/** @param {string} name */
function reactionButton(name) {
  const button = make("button", "", name);
  button.type = "button";
  Object.assign(button.dataset, { action: "react", name });
  return button;
}
