// The open conversation of one user: its messages, and the form that writes and edits them.

import { keyOf, readersOf } from "/ringpost/live/index.js";
import { Bubble } from "./bubble.js";
import { ownerOf } from "./cluster.js";
import { AGENT, ASSISTANT, ASSISTED_ROOM, nameOf, piecesOf, textOf, userOf } from "./desk.js";
import { arrange, chip, duration, find, make, now, say, write } from "./dom.js";
import { countChatMessage } from "./traffic.js";
import { drawWay, startAt } from "./way.js";

/** @typedef {import("../../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../../clients/js/live.d.ts").Chat} Chat */
/** @typedef {import("./desk.js").ChatMessage} ChatMessage */

/** Only this many of the latest messages keep their note. */
const NOTES_MAX = 200;

export class Thread {
  /** @type {string | undefined} */
  room;
  /** @type {Chat | undefined} */
  #chat;
  /** @type {Map<string, Bubble>} */
  #bubbles = new Map();
  /** The route of a message that has arrived, or the copies of one that was sent. @type {Map<string, Element | string>} */
  #notes = new Map();
  /** For each message of the user that has no final receipt yet, by id: takes that receipt. @type {Map<string, (receipt: any) => void>} */
  #unanswered = new Map();
  /** The message whose text is in the form. @type {ChatMessage | undefined} */
  #editing;
  /** What the user has typed and not sent, by room. @type {Map<string | undefined, string>} */
  #drafts = new Map();
  /** The number of reactions and other changes that have no receipt yet. */
  #waiting = 0;
  #user;
  #client;
  #find;

  /** @param {HTMLElement} root @param {string} user @param {Client} client */
  constructor(root, user, client) {
    this.#user = user;
    this.#client = client;
    this.#find = (/** @type {string} */ selector) => find(root, selector);
    const input = this.#find("[name=text]");
    this.#find(".write").addEventListener("submit", (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      this.#submit();
    });
    this.#find(".write").addEventListener("keydown", (/** @type {KeyboardEvent} */ { key }) => key === "Escape" && this.#edit());
    input.addEventListener("input", () => {
      if (!this.#editing) this.#drafts.set(this.room, input.value);
      this.#chat?.setTyping(!!input.value && !this.#editing);
    });
    this.#find(".editing button").addEventListener("click", () => this.#edit());
    this.#find(".older").addEventListener("click", () => this.#chat?.loadOlder());
    this.#find(".mute").addEventListener("click", () => this.#toggleMute());
    this.#find(".suggestion").addEventListener("click", () => {
      this.#send(this.#find(".suggestion").textContent);
      input.focus({ preventScroll: true });
    });
    // A chat needs no receipts. This page shows and counts them, so it looks at the frames.
    client.on("frame", (frame) => frame.type === "receipt" && !frame.error?.retry && this.#unanswered.get(frame.id)?.(frame));
  }

  /** Shows a conversation in place of the last one. @param {string} room @param {Chat} chat */
  open(room, chat) {
    this.#chat?.close();
    this.room = room;
    this.#chat = chat;
    this.#edit();
    this.#complain("");
    this.#find(".messages").scrollTop = 0;
    chat.subscribe(() => this.draw());
  }

  /** Notes how a message has come, in any room. @param {import("../../../../clients/js/index.d.ts").Message} message @param {string} room */
  async arrived(message, room) {
    if (message.from === this.#user) return;
    say(`${message.from} to ${this.#user}: ${message.state === "open" ? "is answering" : textOf(message)}`);
    if (typeof message.body?.at === "number") this.#note(keyOf(message), await drawWay(message.body, room, this.#client.node));
  }

  draw() {
    if (!this.#chat || !this.room) return;
    const { room } = this;
    const snapshot = this.#chat.snapshot();
    const { conversation, messages, members, online, typing, hasOlder, status } = snapshot;
    const [owner, isMuted] = [ownerOf(room), !!conversation && conversation.prefs.alerts !== "all"];
    this.#find(".about").dataset.open = room;
    write(this.#find(".subject"), conversation?.data.title ?? "");
    write(this.#find(".owner"), ...(owner ? ["stored on ", chip(owner)] : []));
    write(this.#find(".mute"), isMuted ? "Unmute" : "Mute");
    const others = members.filter(({ user }) => user !== this.#user);
    // The user is a member, too. So nobody is online only while the chat does not know who is.
    const isOnline = (/** @type {string} */ user) => (online.length ? user === ASSISTANT || online.includes(user) : undefined);
    write(this.#find(".members"), ...others.map(({ user }) => memberOf(user, isOnline(user))));
    write(this.#find(".typing"), typing.length ? `${typing.map(nameOf).join(" and ")} ${typing.length > 1 ? "are" : "is"} typing` : "");
    this.#find(".older").hidden = !hasOlder;
    const isConnected = this.#client.state === "connected";
    this.#find(".unloaded").hidden = isConnected || status !== "loading";
    const waiting = isConnected ? 0 : this.#waiting;
    write(this.#find(".waiting"), waiting ? `${waiting} ${waiting > 1 ? "changes wait" : "change waits"} for a connection` : "");
    this.#find(".messages").setAttribute("aria-busy", String(status !== "live"));
    const isAssisted = room === ASSISTED_ROOM && this.#user !== AGENT && status === "live";
    this.#find(".suggestion").hidden = !isAssisted || !!this.#editing || messages.some(({ state }) => state === "open");
    this.#drawMessages(snapshot);
    if (!document.hidden && status === "live") this.#chat.markRead();
  }

  /** @param {ReturnType<Chat["snapshot"]>} snapshot */
  #drawMessages(snapshot) {
    const [before, isConnected] = [this.#bubbles, this.#client.state === "connected"];
    this.#bubbles = new Map();
    for (const message of snapshot.messages) {
      // The conversations at the start use the same ids.
      const key = `${this.room} ${keyOf(message)}`;
      const bubble = before.get(key) ?? new Bubble(this.#user, (...action) => this.#act(...action));
      const readers = readersOf(snapshot, message).filter((user) => user !== ASSISTANT);
      bubble.draw(message, { readers, note: this.#notes.get(keyOf(message)) ?? "", isConnected });
      this.#bubbles.set(key, bubble);
    }
    arrange(this.#find(".messages ol"), [...this.#bubbles.values()].map(({ root }) => root));
  }

  /** @param {import("./bubble.js").Action} action @param {ChatMessage} message @param {string} reaction */
  #act(action, message, reaction) {
    const [chat, client] = [/** @type {Chat} */ (this.#chat), this.#client];
    if (action === "react") return this.#request("No reaction", chat.react(message, reaction));
    // The button is about to go, and would take the keyboard's focus with it.
    this.#find("[name=text]").focus({ preventScroll: true });
    if (action === "retry" || action === "discard") return chat[action](message.id);
    if (action === "edit") return this.#edit(message);
    if (action === "cancel") return this.#request("Not stopped", client.cancel(message.to, message.id, { author: message.from }));
    if (this.#editing?.id === message.id) this.#edit();
    this.#request("Not deleted", client.delete(message.to, message.id));
  }

  /** In a muted conversation only mentions count for the user's total. */
  #toggleMute() {
    const { room, prefs } = this.#chat?.snapshot().conversation ?? {};
    if (room) this.#request("Not changed", this.#client.prefs(room, { alerts: prefs?.alerts === "all" ? "mentions" : "all" }));
  }

  /** Begins to edit a message, or without one, goes back to the room's draft. @param {ChatMessage} [message] */
  #edit(message) {
    this.#find("[name=text]").value = message ? textOf(message) : (this.#drafts.get(this.room) ?? "");
    this.#editing = message;
    this.#find(".editing").hidden = !message;
    write(this.#find(".write [type=submit]"), message ? "Save" : "Send");
    this.draw();
  }

  #submit() {
    const [input, message] = [this.#find("[name=text]"), this.#editing];
    const text = input.value.trim();
    if (!text) return;
    input.value = "";
    if (!message) {
      this.#drafts.delete(this.room);
      return this.#send(text);
    }
    this.#request("Not edited", this.#client.edit(message.to, message.id, { text }, { mentions: this.#mentionsIn(text) }));
    this.#edit();
  }

  /** Returns the members that a text names with `@`. @param {string} text */
  #mentionsIn(text) {
    const named = piecesOf(text).filter((_, index) => index % 2).map(userOf);
    return this.#chat?.snapshot().members.map(({ user }) => user).filter((user) => named.includes(user));
  }

  /** @param {string} text */
  #send(text) {
    if (!this.#chat || !this.room) return;
    const [from, start] = [this.#user, startAt(this.#client.node)];
    const id = this.#chat.send({ text, ...start }, { mentions: this.#mentionsIn(text) });
    const accepted = new Promise((resolve, reject) => {
      this.#unanswered.set(id, ({ error, copies }) => {
        this.#unanswered.delete(id);
        if (error) return reject(error);
        resolve(undefined);
        if (copies) this.#note(keyOf({ from, id }), `${copies === 1 ? "1 copy" : `${copies} copies`} · ${duration(now() - start.at)}`);
      });
    });
    // The bubble shows a refusal.
    accepted.catch(() => {});
    countChatMessage({ from, room: this.room, id }, accepted);
    this.#complain("");
    // Scroll to the newest message.
    this.#find(".messages").scrollTop = 0;
  }

  /** Shows that a request waits for a connection, and why it fails, if it does. @param {string} what @param {Promise<unknown>} receipt */
  #request(what, receipt) {
    this.#complain("");
    this.#countWaiting(1);
    receipt.catch((error) => this.#complain(`${what}: ${error.message}`)).finally(() => this.#countWaiting(-1));
  }

  /** @param {number} more */
  #countWaiting(more) {
    this.#waiting += more;
    this.draw();
  }

  /** @param {string} text */
  #complain(text) {
    write(this.#find(".complaint"), text);
  }

  /** @param {string} key @param {Element | string} note */
  #note(key, note) {
    this.#notes.set(key, note);
    const [oldest] = this.#notes.keys();
    if (this.#notes.size > NOTES_MAX) this.#notes.delete(oldest);
    this.draw();
  }
}

/** @param {string} user @param {boolean | undefined} isOnline undefined if it is not known */
function memberOf(user, isOnline) {
  if (isOnline === undefined) return make("span", "member unknown", nameOf(user), make("span", "unseen", ". "));
  return make("span", `member ${isOnline ? "online" : ""}`, nameOf(user), make("span", "unseen", isOnline ? " is online. " : " is offline. "));
}
