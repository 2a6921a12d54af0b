// The window of one user: a connection to the cluster, the user's conversations, and the one that is open.

import { connect } from "/ringpost/index.js";
import { conversations } from "/ringpost/live/index.js";
import { addresses, ownerOf } from "./cluster.js";
import { AGENT, ASSISTED_ROOM, titleOf, titles } from "./desk.js";
import { byId, chip, copyOf, find, now, tint, write } from "./dom.js";
import { List } from "./list.js";
import { createNetwork } from "./network.js";
import { Thread } from "./thread.js";
import { countArrivals } from "./traffic.js";

/** Reasons for redirects. @type {Record<string, string>} */
const WHY = { drain: "the node is stopping", moved: "a node has come or gone", not_owner: "that node serves this user" };

export class Pane {
  user;
  client;
  /** Time of the last welcome, while the user is connected. @type {number | undefined} */
  since;
  #network = createNetwork();
  #conversations;
  #root = copyOf("pane-template");
  #list;
  #thread;
  /** The user's last node. @type {string | undefined} */
  #lastNode;
  /** Why the user leaves its node. */
  #why = "";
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

    // The waits are shorter than the defaults, so that the demonstration shows a reconnect quickly.
    const client = (this.client = connect({ url: addresses(), user, backoffFirstMs: 250, backoffMaxMs: 3000, ...this.#network.options }));
    const list = (this.#conversations = conversations(client));
    this.#list = new List(this.#find(".conversations"), user, (room) => this.#open(room));
    this.#thread = new Thread(this.#find(".thread"), user, client);
    const cameAt = Date.now();
    client.on("message", (message) => {
      // The first reconnect may bring unread messages from before this client. They are no news, and nor is a signal of typing.
      const isNews = message.stream.startsWith("room:") && message.offset && message.ts >= cameAt;
      if (isNews) this.#thread.arrived(message, message.stream.slice("room:".length));
    });
    client.on("state", (state) => this.#state(state));
    client.on("redirect", ({ reason }) => (this.#why = WHY[reason] ?? reason));
    client.on("gap", ({ stream }) => this.#log("bad", `Messages of ${titleOf(stream.replace("room:", ""))} may be missing`));
    countArrivals(client, user, (name) => list.snapshot().rooms.some(({ room }) => room === name));
    // A reload keeps the open conversation.
    this.#open(sessionStorage.getItem(user) ?? (["alice", AGENT].includes(user) ? ASSISTED_ROOM : "lobby"));
    list.subscribe(() => this.#drawList());
    this.draw();
  }

  get node() {
    return this.client.node;
  }

  /** False after “Go offline”. */
  get isOnline() {
    return this.#network.isUp();
  }

  /** The open conversation. */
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
    if (!this.isOnline) this.#log("", "Offline. Write on: it is sent when you are back");
    this.draw();
  }

  draw() {
    const node = this.isOnline ? this.node : undefined;
    const here = this.#find(".here");
    write(here, !this.isOnline ? "offline" : node ? `served by ${node}` : "connecting…");
    // Otherwise the node has the user as a guest, and soon tells it to move.
    here.dataset.home = String(!!node && node === ownerOf(this.user));
    tint(here, node);
    write(this.#find(".network"), this.isOnline ? "Go offline" : "Go online");
    this.#root.classList.toggle("offline", !this.isOnline);
    this.#thread.draw();
  }

  /** @param {import("../../../../clients/js/index.d.ts").State} state */
  #state({ state, node, error }) {
    const last = this.#lastNode;
    this.since = state === "connected" ? now() : undefined;
    if (state === "connected" && node) {
      if (last && last !== node) this.#log("", "Moved ", chip(last), " → ", chip(node), this.#why && `: ${this.#why}`);
      else this.#log("", last ? "Back on " : "Connected to ", chip(node));
      [this.#lastNode, this.#why] = [node, ""];
    } else if (state === "connecting" && error && last && this.isOnline) {
      this.#why ||= "the connection was lost";
      this.#log("bad", `Lost ${last}, looking for another node`);
    } else if (state === "closed" && error) {
      this.#log("bad", `Refused: ${error.message}`);
    }
    this.draw();
  }

  /** Shows the last event of the connection. @param {"" | "bad"} kind @param {(Element | string)[]} content */
  #log(kind, ...content) {
    this.#find(".event").classList.toggle("bad", kind === "bad");
    write(this.#find(".event"), ...content);
  }
}
