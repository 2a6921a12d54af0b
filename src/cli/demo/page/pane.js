// The window of one user: a connection to the cluster, the user's conversations, and the one that is open.

import { connect } from "/ringpost/index.js";
import { conversations } from "/ringpost/live/index.js";
import { addresses, ownerOf } from "./cluster.js";
import { AGENT, ASSISTED_ROOM, NAMES } from "./desk.js";
import { byId, chip, copyOf, find, now, tint, write } from "./dom.js";
import { List } from "./list.js";
import { Thread } from "./thread.js";
import { countArrivals } from "./traffic.js";

/** @typedef {import("../../../../clients/js/index.d.ts").Client} Client */

const RETRY_MS = 250;
/** Reasons for redirects. @type {Record<string, string>} */
const WHY = { drain: "the node is stopping", moved: "the ring has changed", not_owner: "another node is the owner" };

export class Pane {
  user;
  /** Undefined while the user is away. @type {Client | undefined} */
  client;
  /** Time of the last welcome, while the user is connected. @type {number | undefined} */
  since;
  /** The live list of `client`. @type {import("../../../../clients/js/live.d.ts").Conversations | undefined} */
  #conversations;
  #root = copyOf("pane-template");
  #list;
  #thread;
  /** The user's last node. @type {string | undefined} */
  #lastNode;
  /** Why the user leaves its node. */
  #why = "";
  /** Resolves with the user's position when the previous connection has all its receipts. @type {Promise<Client["position"]> | undefined} */
  #closing;
  /** False after the user went away. */
  #isHere = false;
  /** By user. @type {Record<string, boolean>} */
  #online = {};
  #find = (/** @type {string} */ selector) => find(this.#root, selector);

  /** @param {string} user */
  constructor(user) {
    this.user = user;
    this.#root.dataset.user = user;
    for (const element of [this.#root, ...this.#root.querySelectorAll("[aria-label]")]) {
      element.setAttribute("aria-label", String(element.getAttribute("aria-label")).replace("USER", user));
    }
    write(this.#find(".avatar"), user[0]);
    write(this.#find("h2"), user);
    write(this.#find(".role"), user === AGENT ? "support agent" : "customer");
    this.#list = new List(this.#find(".conversations"), user, (room) => this.#open(room));
    this.#thread = new Thread(this.#find(".thread"), user, (other) => this.#online[other]);
    this.#find(".away").addEventListener("click", () => (this.#isHere ? this.#leave() : this.come()));
    byId("panes").append(this.#root);
  }

  get node() {
    return this.client?.node;
  }

  /** The open conversation. */
  get room() {
    return this.#thread.room;
  }

  /**
   * Connects and resumes at the user's last position. Waits for the end of the previous connection: otherwise messages
   * could be repeated, or overtake others that still wait for their receipts.
   */
  async come() {
    this.#isHere = true;
    this.draw();
    const position = await this.#closing;
    if (this.#isHere && !this.client) this.#connect(position);
  }

  /** @param {Client["position"]} [resume] */
  #connect(resume) {
    const client = connect({
      url: addresses(),
      user: this.user,
      resume,
      // Shorter than the defaults, so that the demonstration shows a reconnect quickly.
      backoffFirstMs: 250,
      backoffMaxMs: 3000,
    });
    this.client = client;
    const cameAt = Date.now();
    client.on("message", (message) => {
      // The first reconnect may bring unread messages from before this client. They are no news.
      if (message.stream.startsWith("room:") && message.ts >= cameAt) this.#thread.arrived(message, message.stream.slice("room:".length));
    });
    client.on("state", (state) => client === this.client && this.#state(state));
    client.on("redirect", ({ reason }) => (this.#why = WHY[reason] ?? reason));
    client.on("gap", ({ stream }) => this.#log("bad", `Messages of ${stream} may be missing`));
    client.on("presence_change", (change) => "user" in change && this.#seeOnline({ [change.user]: change.online }));
    this.#watchOthers(client);
    const list = (this.#conversations = conversations(client));
    countArrivals(client, this.user, (name) => list.snapshot().rooms.some(({ room }) => room === name));
    // A reload keeps the open conversation.
    const first = ["alice", AGENT].includes(this.user) ? ASSISTED_ROOM : "lobby";
    this.#open(sessionStorage.getItem(this.user) ?? first);
    list.subscribe((snapshot) => this.#list.draw(snapshot, this.room));
    this.draw();
  }

  /** @param {string} room */
  #open(room) {
    if (!this.client || !this.#conversations) return;
    sessionStorage.setItem(this.user, room);
    this.#thread.open(this.client, room, this.#conversations.open(room));
    this.#list.draw(this.#conversations.snapshot(), room);
  }

  /** Subscribes to the presence of the others, and repeats that while a node is taken over. @param {Client} client */
  async #watchOthers(client) {
    while (client === this.client) {
      const error = await client.subscribe(NAMES).then((online) => this.#seeOnline(online), (error) => error);
      if (client !== this.client || !error) return;
      if (!error.retry) return this.#log("bad", `Cannot see who is online: ${error.message}`);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  /** @param {Record<string, boolean>} online */
  #seeOnline(online) {
    Object.assign(this.#online, online);
    this.#thread.draw();
  }

  #leave() {
    this.#isHere = false;
    const client = this.client;
    if (client) {
      this.#thread.close();
      this.#conversations?.close();
      this.client = this.since = this.#conversations = undefined;
      this.#log("", `Away. Messages to ${this.user} are kept`);
      this.#closing = client.close().then(() => client.position);
    }
    this.draw();
  }

  draw() {
    const [node, owner] = [this.node, ownerOf(this.user)];
    const where = node === owner ? `on ${node}, the owner` : `on ${node}, a guest`;
    write(this.#find(".here"), !this.#isHere ? "away" : node ? where : "connecting…");
    tint(this.#find(".here"), node);
    write(this.#find(".away"), this.#isHere ? "Go away" : "Come back");
    this.#root.classList.toggle("absent", !this.#isHere);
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
    } else if (state === "connecting" && error && last) {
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
