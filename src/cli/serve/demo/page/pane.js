// One user's pane: a cluster connection, the conversation list and the open conversation.

import { connect } from "/ringpost/index.js";
import { conversations } from "/ringpost/live/index.js";
import { indexedStorage } from "/ringpost/storage.js";
import { addresses, ownerOf } from "./cluster.js";
import { AGENT, ASSISTED_ROOM, titleOf, titles } from "./desk.js";
import { byId, chip, cloneTemplate, find, now, tint, write } from "./dom.js";
import { List } from "./list.js";
import { createNetwork } from "./network.js";
import { Thread } from "./thread.js";
import { countDeliveries } from "./traffic.js";

/**
 * Display text for each redirect reason.
 * @type {Record<string, string>}
 */
const REDIRECT_REASONS = { drain: "the node is stopping", moved: "the ring changed", not_owner: "redirected to the owner" };

/**
 * Returns a storage that keeps unsent messages across a reload. It saves no conversations, because
 * the next run of the demo starts with new ones.
 * @param {string} user
 */
const outboxStorage = (user) => ({ ...indexedStorage({ user, name: "ringpost-demo", onError: console.warn }), saveList() {}, saveChat() {} });

export class Pane {
  user;
  client;
  /**
   * When the current connection was established, or undefined while disconnected.
   * @type {number | undefined}
   */
  connectedAt;
  #network = createNetwork();
  #conversations;
  #root = cloneTemplate("pane-template");
  #list;
  #thread;
  /**
   * The node that the user was last connected to.
   * @type {string | undefined}
   */
  #lastNode;
  /** Why the user left that node, for the status line. */
  #moveReason = "";
  #find = (/** @type {string} */ selector) => find(this.#root, selector);

  /** @param {string} user */
  constructor(user) {
    this.user = user;
    this.#root.dataset.user = user;
    for (const element of [this.#root, ...this.#root.querySelectorAll("[aria-label]")]) {
      element.setAttribute("aria-label", String(element.getAttribute("aria-label")).replace("USER", user));
    }
    write(this.#find(".initial"), user[0]);
    write(this.#find("h2"), user);
    write(this.#find(".role"), user === AGENT ? "support agent" : "customer");
    this.#find(".network").addEventListener("click", () => this.#toggleNetwork());
    byId("panes").append(this.#root);

    // Use a shorter backoff than the default, so that reconnects are quick to watch.
    const client = (this.client = connect({ url: addresses(), user, backoffFirstMs: 250, backoffMaxMs: 3000, ...this.#network.options }));
    const list = (this.#conversations = conversations(client, { storage: outboxStorage(user) }));
    this.#list = new List(this.#find(".conversations"), user, (room) => this.#open(room));
    this.#thread = new Thread(this.#find(".thread"), user, client);
    const createdAt = Date.now();
    client.on("message", (message) => {
      // Ignore typing signals, and unread messages that predate this client, which the first
      // reconnect may deliver.
      const isNew = message.stream.startsWith("room:") && message.offset && message.ts >= createdAt;
      if (isNew) this.#thread.onMessage(message, message.stream.slice("room:".length));
    });
    client.on("state", (state) => this.#onStateChange(state));
    client.on("redirect", ({ reason }) => (this.#moveReason = REDIRECT_REASONS[reason] ?? reason));
    client.on("gap", ({ stream }) => this.#log("bad", `Messages in ${titleOf(stream.replace("room:", ""))} may be missing`));
    countDeliveries(client, user, (name) => list.snapshot().rooms.some(({ room }) => room === name));
    // Restore the open conversation after a reload.
    this.#open(sessionStorage.getItem(user) ?? (["alice", AGENT].includes(user) ? ASSISTED_ROOM : "lobby"));
    list.subscribe(() => this.#drawList());
    this.draw();
  }

  get node() {
    return this.client.node;
  }

  /** False after the user clicks "Go offline". */
  get isOnline() {
    return this.#network.isUp();
  }

  /** The room of the open conversation. */
  get room() {
    return this.#thread.room;
  }

  /** @param {string} room */
  #open(room) {
    sessionStorage.setItem(this.user, room);
    this.#thread.open(room, this.#conversations.open(room));
    this.#drawList();
  }

  #drawList() {
    const snapshot = this.#conversations.snapshot();
    for (const { room, data } of snapshot.rooms) titles.set(room, data.title ?? room);
    this.#list.draw(snapshot, this.room);
    write(this.#find(".total b"), String(snapshot.unread));
    this.#find(".total").hidden = !snapshot.unread;
  }

  #toggleNetwork() {
    this.#network.toggle();
    if (!this.isOnline) this.#log("", "Offline. Messages will be sent when you reconnect");
    this.draw();
  }

  draw() {
    const node = this.isOnline ? this.node : undefined;
    const nodeBadge = this.#find(".here");
    write(nodeBadge, !this.isOnline ? "offline" : node ? `served by ${node}` : "connecting…");
    // If this is false, the user has a guest session and will soon be redirected.
    nodeBadge.dataset.home = String(!!node && node === ownerOf(this.user));
    tint(nodeBadge, node);
    write(this.#find(".network"), this.isOnline ? "Go offline" : "Go online");
    this.#root.classList.toggle("offline", !this.isOnline);
    this.#thread.draw();
  }

  /** @param {import("../../../../../clients/js/index.d.ts").State} state */
  #onStateChange({ state, node, error }) {
    const last = this.#lastNode;
    this.connectedAt = state === "connected" ? now() : undefined;
    if (state === "connected" && node) {
      if (last && last !== node) this.#log("", "Moved ", chip(last), " → ", chip(node), this.#moveReason && `: ${this.#moveReason}`);
      else this.#log("", last ? "Reconnected to " : "Connected to ", chip(node));
      [this.#lastNode, this.#moveReason] = [node, ""];
    } else if (state === "connecting" && error && last && this.isOnline) {
      this.#moveReason ||= "connection lost";
      this.#log("bad", `Lost connection to ${last}, trying another node`);
    } else if (state === "closed" && error) {
      this.#log("bad", `Rejected: ${error.message}`);
    }
    this.draw();
  }

  /**
   * Shows a connection event in the status line.
   * @param {"" | "bad"} kind
   * @param {(Element | string)[]} content
   */
  #log(kind, ...content) {
    this.#find(".event").classList.toggle("bad", kind === "bad");
    write(this.#find(".event"), ...content);
  }
}
