// A user's conversation list, showing each conversation's last message and unread count.

import { displayName, textOf, timeOf } from "./desk.js";
import { cloneTemplate, find, setChildren, write } from "./dom.js";

export class List {
  #root;
  #user;
  #onSelect;
  /**
   * List items, by room.
   * @type {Map<string, HTMLElement>}
   */
  #rows = new Map();

  /**
   * @param {HTMLElement} root
   * @param {string} user
   * @param {(room: string) => void} onSelect called when a conversation is clicked
   */
  constructor(root, user, onSelect) {
    this.#root = root;
    this.#user = user;
    this.#onSelect = onSelect;
  }

  /**
   * @param {import("../../../../../clients/js/live.d.ts").ListSnapshot} list
   * @param {string | undefined} current the open room
   */
  draw({ rooms }, current) {
    this.#rows = new Map(rooms.map(({ room }) => [room, this.#rows.get(room) ?? this.#newRow(room)]));
    for (const { room, data, prefs, unread, mentions, last } of rooms) {
      const row = /** @type {HTMLElement} */ (this.#rows.get(room));
      find(row, "button").setAttribute("aria-current", String(room === current));
      row.classList.toggle("muted", prefs.alerts !== "all");
      write(find(row, ".title"), data.title ?? room);
      find(row, ".bell").toggleAttribute("hidden", prefs.alerts === "all");
      find(row, ".mentions").hidden = !mentions;
      write(find(row, "time"), last ? timeOf(last) : "");
      write(find(row, ".last"), last ? `${last.from === this.#user ? "You" : displayName(last.from)}: ${textOf(last).slice(0, 60) || "…"}` : "");
      write(find(row, ".unread b"), String(unread));
      find(row, ".unread").hidden = !unread;
    }
    setChildren(this.#root, [...this.#rows.values()]);
  }

  /** @param {string} room */
  #newRow(room) {
    const row = cloneTemplate("conversation-template");
    row.dataset.room = room;
    find(row, "button").addEventListener("click", () => this.#onSelect(room));
    return row;
  }
}
