// The open conversation of one user: its messages, and the form that writes and edits them.

import { readersOf } from "/ringpost/live/index.js";
import { Bubble } from "./bubble.js";
import { ownerOf } from "./cluster.js";
import { AGENT, ASSISTANT, ASSISTED_ROOM, textOf, titleOf } from "./desk.js";
import { arrange, chip, duration, find, make, now, say, write } from "./dom.js";
import { countChatMessage } from "./traffic.js";
import { drawWay, startAt } from "./way.js";

/** @typedef {import("../../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../../clients/js/live.d.ts").Chat} Chat */
/** @typedef {import("./desk.js").StoredMessage} StoredMessage */

/** Only this many of the latest messages keep their note. */
const NOTES_MAX = 200;

/** @param {{from: string, id: string}} message */
const keyOf = ({ from, id }) => `${from} ${id}`;

export class Thread {
  /** @type {string | undefined} */
  room;
  /** Undefined while the user is away. @type {{client: Client, chat: Chat} | undefined} */
  #open;
  /** @type {Map<string, Bubble>} */
  #bubbles = new Map();
  /** The route of a message that has arrived, or the copies of one that was sent. @type {Map<string, Element | string>} */
  #notes = new Map();
  /** The user's messages that have neither come back nor failed. @type {Map<string, {room: string, text: string}>} */
  #pending = new Map();
  /** The message whose text is in the form. @type {StoredMessage | undefined} */
  #editing;
  #user;
  #isOnline;
  #find;

  /** @param {HTMLElement} root @param {string} user @param {(user: string) => boolean} isOnline */
  constructor(root, user, isOnline) {
    this.#user = user;
    this.#isOnline = isOnline;
    this.#find = (/** @type {string} */ selector) => find(root, selector);
    this.#find(".write").addEventListener("submit", (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      this.#submit();
    });
    this.#find(".write").addEventListener("keydown", (/** @type {KeyboardEvent} */ { key }) => key === "Escape" && this.#edit());
    this.#find(".editing button").addEventListener("click", () => this.#edit());
    this.#find(".older").addEventListener("click", () => this.#open?.chat.loadOlder());
    this.#find(".suggestion").addEventListener("click", () => {
      this.#send(this.#find(".suggestion").textContent);
      this.#find("[name=text]").focus({ preventScroll: true });
    });
  }

  /** Shows a conversation in place of the last one. @param {Client} client @param {string} room @param {Chat} chat */
  open(client, room, chat) {
    this.close();
    this.room = room;
    this.#open = { client, chat };
    this.#find(".messages").scrollTop = 0;
    chat.subscribe(() => this.draw());
  }

  /** Stops following the conversation. Its messages stay on the screen. */
  close() {
    this.#open?.chat.close();
    this.#open = undefined;
    this.#edit();
    this.#complain("");
  }

  /** Notes how a message has come, in any room. @param {import("../../../../clients/js/index.d.ts").Message} message @param {string} room */
  async arrived(message, room) {
    if (message.from === this.#user) return;
    const text = message.state === "open" ? "is answering" : textOf(/** @type {StoredMessage} */ (message));
    say(`${message.from} to ${this.#user}: ${text}`);
    if (typeof message.body?.at === "number") this.#note(keyOf(message), await drawWay(message.body, room, this.#open?.client.node));
  }

  draw() {
    const input = this.#find("[name=text]");
    input.disabled = this.#find(".write [type=submit]").disabled = !this.#open;
    input.placeholder = this.#open ? "Write a message" : "Not connected";
    this.#find(".suggestion").hidden = true;
    if (!this.#open || !this.room) return;
    const { room } = this;
    const snapshot = this.#open.chat.snapshot();
    const { messages, members, hasOlder, status } = snapshot;
    const owner = ownerOf(room);
    write(this.#find(".subject"), titleOf(room));
    write(this.#find(".owner"), ...(owner ? [`${room} on `, chip(owner)] : [room]));
    const others = members.filter(({ user }) => user !== this.#user);
    write(this.#find(".members"), ...others.map(({ user }) => this.#member(user)));
    this.#find(".older").hidden = !hasOlder;
    this.#find(".messages").setAttribute("aria-busy", String(status !== "live"));
    const isAssisted = room === ASSISTED_ROOM && this.#user !== AGENT && status === "live";
    this.#find(".suggestion").hidden = !isAssisted || !!this.#editing || messages.some(({ state }) => state === "open");
    this.#drawMessages(snapshot);
    if (!document.hidden && status === "live") this.#open.chat.markRead();
  }

  /** @param {string} user */
  #member(user) {
    const isOnline = user === ASSISTANT || this.#isOnline(user);
    return make("span", `member ${isOnline ? "online" : ""}`, user, make("span", "unseen", isOnline ? " is online. " : " is away. "));
  }

  /** @param {ReturnType<Chat["snapshot"]>} snapshot */
  #drawMessages(snapshot) {
    const before = this.#bubbles;
    this.#bubbles = new Map();
    /** @param {string} key @param {boolean} isMine */
    const bubbleOf = (key, isMine) => {
      const bubble = before.get(`${this.room} ${key}`) ?? new Bubble(isMine, (action, message) => this.#act(action, message));
      this.#bubbles.set(`${this.room} ${key}`, bubble);
      return bubble;
    };
    for (const message of snapshot.messages) {
      const key = keyOf(message);
      const readers = readersOf(snapshot, message).filter((user) => user !== ASSISTANT);
      this.#pending.delete(key);
      bubbleOf(key, message.from === this.#user).draw(message, readers, this.#notes.get(key) ?? "");
    }
    for (const [key, { room, text }] of this.#pending) if (room === this.room) bubbleOf(key, true).drawPending(text);
    arrange(this.#find(".messages ol"), [...this.#bubbles.values()].map(({ root }) => root));
  }

  /** @param {import("./bubble.js").Action} action @param {StoredMessage} message */
  #act(action, message) {
    if (!this.#open) return;
    const { client } = this.#open;
    // The button is about to go, and would take the keyboard's focus with it.
    this.#find("[name=text]").focus({ preventScroll: true });
    if (action === "edit") return this.#edit(message);
    if (action === "cancel") return this.#request("Not stopped", client.cancel(message.to, message.id, { author: message.from }));
    if (this.#editing?.id === message.id) this.#edit();
    this.#request("Not deleted", client.delete(message.to, message.id));
  }

  /** Begins to edit a message, or without one, ends that. @param {StoredMessage} [message] */
  #edit(message) {
    if (message || this.#editing) this.#find("[name=text]").value = message ? textOf(message) : "";
    this.#editing = message;
    this.#find(".editing").hidden = !message;
    write(this.#find(".write [type=submit]"), message ? "Save" : "Send");
    this.draw();
  }

  #submit() {
    const [input, message] = [this.#find("[name=text]"), this.#editing];
    const text = input.value.trim();
    if (!text || !this.#open) return;
    input.value = "";
    if (!message) return this.#send(text);
    this.#request("Not edited", this.#open.client.edit(message.to, message.id, { text }));
    this.#edit();
  }

  /** @param {string} text */
  #send(text) {
    if (!this.#open || !this.room) return;
    const [{ client }, room, id] = [this.#open, this.room, crypto.randomUUID()];
    const [key, start] = [keyOf({ from: this.#user, id }), startAt(client.node)];
    this.#pending.set(key, { room, text });
    const sent = client.send({ room }, { text, ...start }, { id });
    countChatMessage({ from: this.#user, room, id }, sent);
    sent.then(
      ({ copies }) => this.#note(key, `${copies === 1 ? "1 copy" : `${copies} copies`} · ${duration(now() - start.at)}`),
      () => this.#pending.delete(key),
    );
    this.#request(`“${text}” was not accepted`, sent);
    // Scroll to the newest message.
    this.#find(".messages").scrollTop = 0;
  }

  /** Shows why a request fails, if it does. @param {string} what @param {Promise<unknown>} receipt */
  #request(what, receipt) {
    this.#complain("");
    receipt.catch((error) => this.#complain(`${what}: ${error.message}`));
  }

  /** @param {string} text */
  #complain(text) {
    write(this.#find(".complaint"), text);
    this.draw();
  }

  /** @param {string} key @param {Element | string} note */
  #note(key, note) {
    this.#notes.set(key, note);
    const [oldest] = this.#notes.keys();
    if (this.#notes.size > NOTES_MAX) this.#notes.delete(oldest);
    this.draw();
  }
}
