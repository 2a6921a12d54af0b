// Counts the messages between this page's users: those of their chats, and ten a second that it sends to their inboxes.

import { byId, duration, now, say, write } from "./dom.js";
import { ChatAccount, Ledger } from "./ledger.js";

/** @typedef {import("../../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("./pane.js").Pane} Pane */

const INTERVAL_MS = 100;
const DRAW_MS = 250;

/** Distinguishes this page's messages from those of other tabs. */
const run = crypto.randomUUID();
const ledger = new Ledger();
/** The clients of this page. @type {Set<{user: string, account: ChatAccount, isMember: (room: string) => boolean}>} */
const readers = new Set();
let turns = 0;
/** @type {ReturnType<typeof setInterval> | undefined} */
let timer;

/** @param {Pane[]} panes */
export function listenForTraffic(panes) {
  const button = byId("traffic");
  function toggle() {
    const starts = timer === undefined;
    clearInterval(timer);
    timer = starts ? setInterval(() => sendNext(panes), INTERVAL_MS) : undefined;
    button.setAttribute("aria-pressed", String(starts));
  }
  button.addEventListener("click", () => {
    toggle();
    say(timer ? "Ten messages a second" : "No more messages");
  });
  // It runs from the start, so that the counters say something about the first kill.
  toggle();
  setInterval(() => draw(panes), DRAW_MS);
  draw(panes);
}

/** Sends a message from the next user, so that all write to all in turn. Users who are offline are skipped. @param {Pane[]} panes */
function sendNext(panes) {
  const from = panes[turns % panes.length];
  const step = 1 + (Math.floor(turns / panes.length) % (panes.length - 1));
  const to = panes[(turns + step) % panes.length];
  turns += 1;
  if (!from.isOnline) return;
  const number = ledger.send(`${from.user} ${to.user}`, now());
  settle(number, from.client.send({ user: to.user }, { run, number }));
}

/** @param {number} number @param {Promise<unknown>} receipt */
function settle(number, receipt) {
  receipt.then(
    () => ledger.settle(number, "accepted"),
    () => ledger.settle(number, "refused"),
  );
}

/**
 * Counts what a client receives, until it ends.
 * @param {Client} client @param {string} user @param {(room: string) => boolean} isMember
 */
export function countArrivals(client, user, isMember) {
  const account = new ChatAccount(ledger);
  const reader = { user, account, isMember };
  readers.add(reader);
  client.on("message", (message) => {
    if (message.stream !== "inbox") account.message(message, now());
    else if (message.body?.run === run) ledger.receive(message.body.number, now());
  });
  client.on("appended", (change) => account.appended(change));
  client.on("changed", (change) => account.changed(change));
  client.on("closed", () => {
    readers.delete(reader);
    account.close();
  });
}

/**
 * Counts a message of a chat, once for each other member on this page.
 * @param {{from: string, room: string, id: string}} message @param {Promise<unknown>} receipt
 */
export function countChatMessage({ from, room, id }, receipt) {
  for (const { user, account, isMember } of readers) {
    if (user !== from && isMember(room)) settle(account.expect(id, `${from} ${user} ${room}`, now()), receipt);
  }
}

/** @param {Pane[]} panes */
function draw(panes) {
  /** @param {string} lane */
  const readyFor = (lane) => panes.find(({ user }) => user === lane.split(" ")[1])?.since ?? Infinity;
  const missing = ledger.lost(now(), readyFor);
  const lost = missing + ledger.holes;
  const { sent, received, twice, disordered, refused, longestMs } = ledger;
  const counts = { sent, received, "under-way": ledger.underWay() - missing, refused, lost, twice, disordered };
  for (const [name, count] of Object.entries(counts)) write(byId(`count-${name}`), String(count));
  write(byId("count-longest"), received ? duration(longestMs) : "–");
  byId("counts").classList.toggle("bad", lost + twice + disordered > 0);
}
