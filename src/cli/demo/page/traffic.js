// Sends ten messages a second to the inboxes of this page's users, beside their chats, and counts them.

import { byId, duration, now, say, write } from "./dom.js";
import { Ledger } from "./ledger.js";

/** @typedef {import("./pane.js").Pane} Pane */

const INTERVAL_MS = 100;
const DRAW_MS = 250;

/** Distinguishes this page's messages from those of other tabs. */
const run = crypto.randomUUID();
const ledger = new Ledger();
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

/** Sends a message from the next user, so that all write to all in turn. Users who are away are skipped. @param {Pane[]} panes */
function sendNext(panes) {
  const from = panes[turns % panes.length];
  const step = 1 + (Math.floor(turns / panes.length) % (panes.length - 1));
  const to = panes[(turns + step) % panes.length];
  turns += 1;
  if (!from.client) return;
  const number = ledger.send(`${from.user} ${to.user}`, now());
  from.client.send({ user: to.user }, { run, number }).then(
    () => ledger.settle(number, "accepted"),
    () => ledger.settle(number, "refused"),
  );
}

/** Counts a message of an inbox, if it is of this page's traffic. @param {any} body */
export function takeTraffic(body) {
  if (body?.run === run) ledger.receive(body.number, now());
}

/** @param {Pane[]} panes */
function draw(panes) {
  /** @param {string} lane */
  const readyFor = (lane) => panes.find(({ user }) => user === lane.split(" ")[1])?.since ?? Infinity;
  const lost = ledger.lost(now(), readyFor);
  const { sent, received, twice, disordered, refused, longestMs } = ledger;
  const counts = { sent, received, "under-way": ledger.underWay() - lost, refused, lost, twice, disordered };
  for (const [name, count] of Object.entries(counts)) write(byId(`count-${name}`), String(count));
  write(byId("count-longest"), received ? duration(longestMs) : "–");
  byId("counts").classList.toggle("bad", lost + twice + disordered > 0);
}
