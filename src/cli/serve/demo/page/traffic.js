// Generates test traffic (ten inbox messages per second between this page's users) and maintains
// the delivery counters, which also cover chat messages.

import { announce, byId, duration, now, write } from "./dom.js";
import { ChatTracker, Ledger } from "./ledger.js";

/** @typedef {import("../../../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("./pane.js").Pane} Pane */

const INTERVAL_MS = 100;
const DRAW_MS = 250;

/** Distinguishes this page's messages from those of other tabs. */
const runId = crypto.randomUUID();
const ledger = new Ledger();
/**
 * The clients on this page.
 * @type {Set<{user: string, tracker: ChatTracker, isMember: (room: string) => boolean}>}
 */
const recipients = new Set();
let turns = 0;
/** @type {ReturnType<typeof setInterval> | undefined} */
let timer;

/** @param {Pane[]} panes */
export function startTraffic(panes) {
  const button = byId("traffic");
  function toggle() {
    const shouldStart = timer === undefined;
    clearInterval(timer);
    timer = shouldStart ? setInterval(() => sendNext(panes), INTERVAL_MS) : undefined;
    button.setAttribute("aria-pressed", String(shouldStart));
  }
  button.addEventListener("click", () => {
    toggle();
    announce(timer ? "Sending ten messages per second" : "Test messages stopped");
  });
  // Start immediately, so that the counters already cover the first kill.
  toggle();
  setInterval(() => draw(panes), DRAW_MS);
  draw(panes);
}

/**
 * Sends the next test message, cycling through all sender and recipient pairs. Offline senders are
 * skipped.
 * @param {Pane[]} panes
 */
function sendNext(panes) {
  const from = panes[turns % panes.length];
  const step = 1 + (Math.floor(turns / panes.length) % (panes.length - 1));
  const to = panes[(turns + step) % panes.length];
  turns += 1;
  if (!from.isOnline) return;
  const number = ledger.send(`${from.user} ${to.user}`, now());
  settle(number, from.client.send({ user: to.user }, { run: runId, number }));
}

/**
 * @param {number} number
 * @param {Promise<unknown>} receipt
 */
function settle(number, receipt) {
  receipt.then(
    () => ledger.settle(number, "accepted"),
    () => ledger.settle(number, "rejected"),
  );
}

/**
 * Counts the messages that a client receives, until it closes.
 * @param {Client} client
 * @param {string} user
 * @param {(room: string) => boolean} isMember
 */
export function countDeliveries(client, user, isMember) {
  const tracker = new ChatTracker(ledger);
  const recipient = { user, tracker, isMember };
  recipients.add(recipient);
  client.on("message", (message) => {
    if (message.stream !== "inbox") tracker.message(message, now());
    else if (message.body?.run === runId) ledger.receive(message.body.number, now());
  });
  client.on("appended", (change) => tracker.appended(change));
  client.on("changed", (change) => tracker.changed(change));
  client.on("closed", () => {
    recipients.delete(recipient);
    tracker.close();
  });
}

/**
 * Counts a sent chat message once for every other room member on this page.
 * @param {{from: string, room: string, id: string}} message
 * @param {Promise<unknown>} receipt
 */
export function countChatMessage({ from, room, id }, receipt) {
  for (const { user, tracker, isMember } of recipients) {
    if (user !== from && isMember(room)) settle(tracker.expect(id, `${from} ${user} ${room}`, now()), receipt);
  }
}

/** @param {Pane[]} panes */
function draw(panes) {
  /** @param {string} lane */
  const connectedSince = (lane) => panes.find(({ user }) => user === lane.split(" ")[1])?.connectedAt ?? Infinity;
  const missing = ledger.lost(now(), connectedSince);
  const lost = missing + ledger.gaps;
  const { sent, received, duplicated, reordered, rejected, longestMs } = ledger;
  const counts = { sent, received, pending: ledger.pending() - missing, rejected, lost, duplicated, reordered };
  for (const [name, count] of Object.entries(counts)) write(byId(`count-${name}`), String(count));
  write(byId("count-longest"), received ? duration(longestMs) : "–");
  byId("counts").classList.toggle("bad", lost + duplicated + reordered > 0);
}
