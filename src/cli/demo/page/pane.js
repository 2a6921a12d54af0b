// A user of the cluster, with the user's node, the users in the lobby and the messages.

import { connect } from "/ringpost/index.js";
import { addresses, cluster, LOBBY, ownerOf, seenAgain } from "./cluster.js";
import { byId, copyOf, duration, find, make, now, say, tint, write } from "./dom.js";
import { takeTraffic } from "./traffic.js";

/** @typedef {import("../../../../clients/js/index.d.ts").Client} Client */

/** Older lines are removed. */
const LINES_MAX = 200;
const RETRY_MS = 250;
/** Reasons for redirects. @type {Record<string, string>} */
const WHY = { drain: "the node is stopping", moved: "the ring has changed", not_owner: "another node is the owner" };

export class Pane {
  user;
  /** Undefined while the user is away. @type {Client | undefined} */
  client;
  /** Time of the last welcome, while the user is connected. @type {number | undefined} */
  since;
  #root = copyOf("pane-template");
  /** The user's last node. @type {string | undefined} */
  #lastNode;
  /** Resolves with the user's position when the previous connection has all its receipts. @type {Promise<Client["position"]> | undefined} */
  #closing;
  /** False after the user went away. */
  #isHere = false;
  /** Users in the lobby. @type {string[]} */
  #online = [];
  #users;
  #find = (/** @type {string} */ selector) => find(this.#root, selector);

  /** @param {string} user @param {() => string[]} users all users, as recipients */
  constructor(user, users) {
    this.user = user;
    this.#users = users;
    this.#root.dataset.user = user;
    for (const element of [this.#root, ...this.#root.querySelectorAll("[aria-label]")]) {
      element.setAttribute("aria-label", String(element.getAttribute("aria-label")).replace("USER", user));
    }
    write(this.#find("h3"), user);
    this.#find(".write").addEventListener("submit", (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      this.#send();
    });
    this.#find(".away").addEventListener("click", () => (this.#isHere ? this.#leave() : this.come()));
    byId("panes").append(this.#root);
  }

  get node() {
    return this.client?.node;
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
    client.on("message", (message) => this.#message(message));
    client.on("state", (state) => this.#state(state));
    client.on("redirect", ({ reason }) => this.#log(`told to move: ${WHY[reason] ?? reason}`));
    client.on("joined", ({ user }) => this.#log(`${user} joined the lobby`));
    client.on("left", ({ user }) => this.#log(`${user} left the lobby`));
    client.on("presence_change", () => this.#inLobby(client, () => this.#askWhoIsThere(client)));
    client.on("delivered", ({ id }) => this.#find(`[data-id="${CSS.escape(id)}"] .note`)?.append(" · has arrived"));
    client.on("not_rejoined", ({ error }) => error.retry || this.#log(`not in the lobby any more: ${error.message}`, "bad"));
    client.on("gap", ({ stream }) => this.#log(`messages to ${stream === "inbox" ? this.user : "the lobby"} may be missing`, "bad"));
    this.#inLobby(client, async () => {
      await client.join(LOBBY);
      await client.subscribe({ room: LOBBY });
      await this.#askWhoIsThere(client);
    });
    this.draw();
  }

  /**
   * Sends requests about the lobby, and repeats them while another node takes the lobby over.
   * @param {Client} client @param {() => Promise<void>} act
   */
  async #inLobby(client, act) {
    while (client === this.client) {
      const error = await act().then(() => undefined, (error) => error);
      if (client !== this.client || !error) return;
      if (!error.retry) return this.#log(`cannot be in the lobby: ${error.message}`, "bad");
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  #leave() {
    this.#isHere = false;
    const client = this.client;
    if (client) {
      this.client = this.since = undefined;
      this.#online = [];
      this.#log(`${this.user} went away; messages to ${this.user} are kept`);
      this.#closing = client.close().then(() => client.position);
    }
    this.draw();
  }

  /** Selects a recipient. @param {string} to */
  writeTo(to) {
    this.#find("[name=to]").value = to;
  }

  draw() {
    const [node, owner] = [this.node, ownerOf(this.user)];
    const where = node === owner ? `on ${node}, the owner` : `on ${node}, a guest`;
    write(this.#find(".here"), !this.#isHere ? "away" : node ? where : "connecting…");
    tint(this.#find(".here"), node);
    write(this.#find(".away"), this.#isHere ? "Go away" : "Come back");
    const input = this.#find("[name=text]");
    input.disabled = this.#find(".write button").disabled = !this.client;
    input.placeholder = this.client ? "Message" : `${this.user} is away`;
    write(this.#find(".online"), this.since && this.#online.length ? `in the lobby: ${this.#online.join(", ")}` : "");
    const select = this.#find("[name=to]");
    const recipients = [LOBBY, ...this.#users().filter((user) => user !== this.user)];
    for (const to of recipients.slice(select.options.length)) select.add(new Option(to === LOBBY ? `#${to}` : to, to));
  }

  /** @param {import("../../../../clients/js/index.d.ts").State} state */
  #state({ state, node, error }) {
    this.since = state === "connected" ? now() : undefined;
    if (state === "connected") {
      const moved = this.#lastNode && this.#lastNode !== node;
      const from = moved ? [...chips([this.#lastNode]), " → "] : [];
      this.#log(moved ? "moved " : this.#lastNode ? "back on " : "on ", "move", ...from, ...chips([node]));
      this.#lastNode = node;
    } else if (state === "connecting" && error && this.#lastNode) {
      if (!this.#root.classList.contains("lost")) this.#log(`lost ${this.#lastNode}, looking for another node`, "bad");
    } else if (state === "closed" && error) {
      this.#log(`refused: ${error.message}`, "bad");
    }
    this.#root.classList.toggle("lost", state !== "connected");
    this.draw();
  }

  /** @param {Client} client */
  async #askWhoIsThere(client) {
    const { users } = await client.presence({ room: LOBBY });
    if (client !== this.client) return;
    this.#online = users;
    this.draw();
  }

  #send() {
    const input = this.#find("[name=text]");
    const text = input.value.trim();
    if (!text || !this.client) return;
    const to = this.#find("[name=to]").value;
    const id = crypto.randomUUID();
    const inLobby = to === LOBBY;
    const start = { at: now(), node: this.node, digest: cluster.ring.digest };
    const bubble = this.#bubble("mine", `to ${inLobby ? "#" : ""}${to}`, text);
    bubble.dataset.id = id;
    const note = find(bubble, ".note");
    const receipt = note.appendChild(make("span", "", "on its way"));
    const options = { id, notify: !inLobby, echo: false };
    this.client.send(inLobby ? { room: to } : { user: to }, { text, ...start }, options).then(
      ({ copies }) => write(receipt, `accepted, ${copies === 1 ? "1 copy" : `${copies} copies`}, ${duration(now() - start.at)}`),
      (error) => {
        write(receipt, `not accepted: ${error.message}`);
        bubble.classList.add("failed");
      },
    );
    input.value = "";
    // Scroll to the newest message.
    this.#find(".messages").scrollTop = 0;
  }

  /** @param {import("../../../../clients/js/index.d.ts").Message} message */
  #message(message) {
    if (takeTraffic(message.body)) return;
    const { from, body, stream } = message;
    const inLobby = stream !== "inbox";
    const text = String(body?.text ?? JSON.stringify(body));
    const bubble = this.#bubble("theirs", `${from}${inLobby ? ` in #${LOBBY}` : ""}`, text);
    const target = inLobby ? LOBBY : this.user;
    if (typeof body?.at === "number") drawWay(body, target, this.node).then((way) => find(bubble, ".note").append(way));
    say(`${from} to ${inLobby ? "the lobby" : this.user}: ${text}`);
  }

  /** @param {string} whose @param {string} head @param {string} text */
  #bubble(whose, head, text) {
    return this.#append(make("li", `bubble ${whose}`, make("small", "head", head), make("span", "text", text), make("small", "note")));
  }

  /** @param {string} text @param {string} [kind] @param {(Node | string)[]} more */
  #log(text, kind = "", ...more) {
    this.#append(make("li", `event ${kind}`, text, ...more));
  }

  /** @param {HTMLElement} item */
  #append(item) {
    const list = this.#find(".messages ol");
    list.append(item);
    if (list.children.length > LINES_MAX) list.firstElementChild.remove();
    return item;
  }
}

/** A message that took longer was kept for its reader or sent again. */
const DIRECT_MS = 1500;

/**
 * Draws the route of a message, after the next poll of the ring: a message may arrive before the page learns of a
 * change.
 * @param {any} body @param {string} target the user or the room it was sent to @param {string | undefined} here the reader's node
 */
async function drawWay(body, target, here) {
  const took = now() - body.at;
  await seenAgain();
  const owner = ownerOf(target);
  const nodes = [body.node, owner, here].filter((node, index, all) => node && node !== all[index - 1]);
  const runs = (/** @type {string} */ id) => cluster.nodes.some((node) => node.id === id && node.state !== "stopped");
  const changed = body.digest !== cluster.ring.digest || !nodes.every(runs);
  if (changed || took > DIRECT_MS || !body.node || !owner) {
    const why = changed ? "the ring has changed meanwhile" : "it was kept for its reader";
    return make("span", "way", ...chips([body.node]), " ⋯ ", ...chips([here]), ` · ${duration(took)}: ${why}`);
  }
  const hops = nodes.length === 2 ? "1 hop" : `${nodes.length - 1} hops`;
  return make("span", "way", ...chips(nodes), ` · ${hops} · ${duration(took)}`);
}

/** @param {(string | undefined)[]} nodes missing ones are left out */
function chips(nodes) {
  return nodes.flatMap((node, index) => {
    if (!node) return [];
    const chip = make("span", "chip tinted", node);
    tint(chip, node);
    return index ? [" → ", chip] : [chip];
  });
}
