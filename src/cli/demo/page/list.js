// A user's conversations, each with its last message and its numbers of unread ones.

import { nameOf, textOf, timeOf } from "./desk.js";
import { arrange, copyOf, find, write } from "./dom.js";

export class List {
  #root;
  #user;
  #open;
  /** By room. @type {Map<string, HTMLElement>} */
  #rows = new Map();

  /** @param {HTMLElement} root @param {string} user @param {(room: string) => void} open called for a click */
  constructor(root, user, open) {
    this.#root = root;
    this.#user = user;
    this.#open = open;
  }

  /** @param {import("../../../../clients/js/live.d.ts").ListSnapshot} list @param {string | undefined} current the open room */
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
      write(find(row, ".last"), last ? `${last.from === this.#user ? "You" : nameOf(last.from)}: ${textOf(last).slice(0, 60) || "…"}` : "");
      write(find(row, ".unread b"), String(unread));
      find(row, ".unread").hidden = !unread;
    }
    arrange(this.#root, [...this.#rows.values()]);
  }

  /** @param {string} room */
  #newRow(room) {
    const row = copyOf("conversation-template");
    row.dataset.room = room;
    find(row, "button").addEventListener("click", () => this.#open(room));
    return row;
  }
}
