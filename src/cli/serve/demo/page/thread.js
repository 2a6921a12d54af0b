// A user's open conversation: the message list and the form for composing and editing messages.

import { keyOf, readersOf } from "/ringpost/live/index.js";
import { Bubble } from "./bubble.js";
import { ownerOf } from "./cluster.js";
import { AGENT, ASSISTANT, ASSISTED_ROOM, displayName, mentionedUser, splitMentions, textOf } from "./desk.js";
import { announce, chip, duration, find, make, now, setChildren, write } from "./dom.js";
import { countChatMessage } from "./traffic.js";
import { drawRoute, originAt } from "./way.js";

/** @typedef {import("../../../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../../../clients/js/live.d.ts").Chat} Chat */
/** @typedef {import("./desk.js").ChatMessage} ChatMessage */

/** Maximum number of notes retained. The oldest are evicted first. */
const NOTES_MAX = 200;

export class Thread {
  /** @type {string | undefined} */
  room;
  /** @type {Chat | undefined} */
  #chat;
  /** @type {Map<string, Bubble>} */
  #bubbles = new Map();
  /**
   * The note shown below each message: the route if it was received, or the replica count if it was
   * sent.
   * @type {Map<string, Element | string>}
   */
  #notes = new Map();
  /**
   * Callbacks for sent messages that are awaiting a final receipt, by message ID.
   * @type {Map<string, (receipt: any) => void>}
   */
  #pendingReceipts = new Map();
  /**
   * The message being edited.
   * @type {ChatMessage | undefined}
   */
  #editing;
  /**
   * Unsent input, by room.
   * @type {Map<string | undefined, string>}
   */
  #drafts = new Map();
  /** Number of reactions, edits and other changes that are awaiting a receipt. */
  #pendingChanges = 0;
  #user;
  #client;
  #find;

  /**
   * @param {HTMLElement} root
   * @param {string} user
   * @param {Client} client
   */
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
    // A chat app does not normally need receipts. The demo displays and counts them, so it inspects
    // the raw frames.
    client.on("frame", (frame) => frame.type === "receipt" && !frame.error?.retry && this.#pendingReceipts.get(frame.id)?.(frame));
  }

  /**
   * Switches to another conversation.
   * @param {string} room
   * @param {Chat} chat
   */
  open(room, chat) {
    this.#chat?.close();
    this.room = room;
    this.#chat = chat;
    this.#edit();
    this.#showError("");
    this.#find(".messages").scrollTop = 0;
    chat.subscribe(() => this.draw());
  }

  /**
   * Announces an incoming message from any room and records its route.
   * @param {import("../../../../../clients/js/index.d.ts").Message} message
   * @param {string} room
   */
  async onMessage(message, room) {
    if (message.from === this.#user) return;
    announce(`${message.from} to ${this.#user}: ${message.state === "open" ? "is responding" : textOf(message)}`);
    if (typeof message.body?.at === "number") this.#setNote(keyOf(message), await drawRoute(message.body, room, this.#client.node));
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
    // `online` includes the current user, so an empty list means that presence is unknown.
    const isOnline = (/** @type {string} */ user) => (online.length ? user === ASSISTANT || online.includes(user) : undefined);
    write(this.#find(".members"), ...others.map(({ user }) => drawMember(user, isOnline(user))));
    write(this.#find(".typing"), typing.length ? `${typing.map(displayName).join(" and ")} ${typing.length > 1 ? "are" : "is"} typing` : "");
    this.#find(".older").hidden = !hasOlder;
    const isConnected = this.#client.state === "connected";
    this.#find(".unloaded").hidden = isConnected || status !== "loading";
    const waiting = isConnected ? 0 : this.#pendingChanges;
    write(this.#find(".waiting"), waiting ? `${waiting} ${waiting > 1 ? "changes" : "change"} waiting for connection` : "");
    this.#find(".messages").setAttribute("aria-busy", String(status !== "live"));
    const isAssisted = room === ASSISTED_ROOM && this.#user !== AGENT && status === "live";
    this.#find(".suggestion").hidden = !isAssisted || !!this.#editing || messages.some(({ state }) => state === "open");
    this.#drawMessages(snapshot);
    if (!document.hidden && status === "live") this.#chat.markRead();
  }

  /** @param {ReturnType<Chat["snapshot"]>} snapshot */
  #drawMessages(snapshot) {
    const [previous, isConnected] = [this.#bubbles, this.#client.state === "connected"];
    this.#bubbles = new Map();
    for (const message of snapshot.messages) {
      // Include the room, because the seeded conversations reuse message IDs.
      const key = `${this.room} ${keyOf(message)}`;
      const bubble = previous.get(key) ?? new Bubble(this.#user, (...action) => this.#onAction(...action));
      const readers = readersOf(snapshot, message).filter((user) => user !== ASSISTANT);
      bubble.draw(message, { readers, note: this.#notes.get(keyOf(message)) ?? "", isConnected });
      this.#bubbles.set(key, bubble);
    }
    setChildren(this.#find(".messages ol"), [...this.#bubbles.values()].map(({ root }) => root));
  }

  /**
   * @param {import("./bubble.js").Action} action
   * @param {ChatMessage} message
   * @param {string} reaction
   */
  #onAction(action, message, reaction) {
    const [chat, client] = [/** @type {Chat} */ (this.#chat), this.#client];
    if (action === "react") return this.#request("Reaction failed", chat.react(message, reaction));
    // The clicked button is about to be removed, so move keyboard focus to the input.
    this.#find("[name=text]").focus({ preventScroll: true });
    if (action === "retry" || action === "discard") return chat[action](message.id);
    if (action === "edit") return this.#edit(message);
    if (action === "cancel") return this.#request("Stop failed", client.cancel(message.to, message.id, { author: message.from }));
    if (this.#editing?.id === message.id) this.#edit();
    this.#request("Delete failed", client.delete(message.to, message.id));
  }

  /** In a muted conversation, only mentions count toward the user's unread total. */
  #toggleMute() {
    const { room, prefs } = this.#chat?.snapshot().conversation ?? {};
    if (room) this.#request("Update failed", this.#client.prefs(room, { alerts: prefs?.alerts === "all" ? "mentions" : "all" }));
  }

  /**
   * Starts editing `message`. Without an argument, stops editing and restores the room's draft.
   * @param {ChatMessage} [message]
   */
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
    this.#request("Edit failed", this.#client.edit(message.to, message.id, { text }, { mentions: this.#mentionsIn(text) }));
    this.#edit();
  }

  /**
   * Returns the members that `text` mentions with `@name`.
   * @param {string} text
   */
  #mentionsIn(text) {
    const mentioned = splitMentions(text).filter((_, index) => index % 2).map(mentionedUser);
    return this.#chat?.snapshot().members.map(({ user }) => user).filter((user) => mentioned.includes(user));
  }

  /** @param {string} text */
  #send(text) {
    if (!this.#chat || !this.room) return;
    const [from, origin] = [this.#user, originAt(this.#client.node)];
    const id = this.#chat.send({ text, ...origin }, { mentions: this.#mentionsIn(text) });
    const accepted = new Promise((resolve, reject) => {
      this.#pendingReceipts.set(id, ({ error, replicas }) => {
        this.#pendingReceipts.delete(id);
        if (error) return reject(error);
        resolve(undefined);
        if (replicas) this.#setNote(keyOf({ from, id }), `${replicas === 1 ? "1 replica" : `${replicas} replicas`} · ${duration(now() - origin.at)}`);
      });
    });
    // The bubble already displays the error.
    accepted.catch(() => {});
    countChatMessage({ from, room: this.room, id }, accepted);
    this.#showError("");
    // Scroll to the newest message.
    this.#find(".messages").scrollTop = 0;
  }

  /**
   * Tracks a change until its receipt arrives, and displays the error if it fails.
   * @param {string} label prefix for the error message
   * @param {Promise<unknown>} receipt
   */
  #request(label, receipt) {
    this.#showError("");
    this.#addPendingChanges(1);
    receipt.catch((error) => this.#showError(`${label}: ${error.message}`)).finally(() => this.#addPendingChanges(-1));
  }

  /** @param {number} delta */
  #addPendingChanges(delta) {
    this.#pendingChanges += delta;
    this.draw();
  }

  /** @param {string} text */
  #showError(text) {
    write(this.#find(".error"), text);
  }

  /**
   * @param {string} key
   * @param {Element | string} note
   */
  #setNote(key, note) {
    this.#notes.set(key, note);
    const [oldest] = this.#notes.keys();
    if (this.#notes.size > NOTES_MAX) this.#notes.delete(oldest);
    this.draw();
  }
}

/**
 * @param {string} user
 * @param {boolean | undefined} isOnline undefined if presence is unknown
 */
function drawMember(user, isOnline) {
  if (isOnline === undefined) return make("span", "member unknown", displayName(user), make("span", "unseen", ". "));
  return make("span", `member ${isOnline ? "online" : ""}`, displayName(user), make("span", "unseen", isOnline ? " is online. " : " is offline. "));
}
