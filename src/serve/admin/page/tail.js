// The live tail, which streams the events for one user or room from all nodes.

import { errorMessage, poll, request } from "./api.js";
import { byId, count, make } from "./dom.js";
import { link, nodeName, setState, table, timestamp, update } from "./widgets.js";

/**
 * @typedef {{
 *   at: number, node?: string, event: string, user?: string, session?: string, from?: string,
 *   to?: { user?: string, room?: string }, id?: string, position?: string, code?: string,
 *   close_code?: number, detail?: string, count?: number, body?: string,
 * }} TailEvent
 */

/** Maximum number of events retained. The oldest are dropped first. */
const EVENTS_MAX = 200;
/** Minimum interval between redraws, which throttles rendering for busy rooms. */
const DRAW_MS = 250;
const RETRY_MS = 2_000;
/** @type {Record<string, string>} */
const TONES = { delivered: "good", acknowledged: "good", rejected: "bad", dropped: "bad", closed: "warning", gap: "warning" };

/** @type {import("./widgets.js").Column<TailEvent>[]} */
const COLUMNS = [
  ["Time", ({ at }) => `${timestamp(at)}.${String(at % 1000).padStart(3, "0")}`],
  ["Node", (it) => nodeName(it.node)],
  ["Event", (it) => make("span", TONES[it.event], it.event, it.count && it.count > 1 ? ` × ${count(it.count)}` : "")],
  ["From", ({ from }) => from && link("user", from)],
  ["To", ({ to }) => (to?.room ? make("span", "", "room ", link("room", to.room)) : to?.user && link("user", to.user))],
  ["Session user", ({ user }) => user && link("user", user)],
  ["Details", eventDetails],
];

/** @param {TailEvent} event */
function eventDetails({ code, close_code, detail, id, position, session, body = "" }) {
  const reason = [code, close_code, detail].filter(Boolean).join(": ");
  const fields = [id && `id ${id}`, position && `offset ${position.split(":").at(-1)}`, session && `session ${session}`];
  return make("div", "", `${reason} `, make("span", "soft", fields.filter(Boolean).join(" · ")), make("code", "", body));
}

/**
 * Renders events as a table, newest first.
 * @param {TailEvent[]} events
 * @param {string} [emptyText]
 */
export const eventTable = (events, emptyText) => table([...events].sort((a, b) => a.at - b.at).reverse(), COLUMNS, emptyText);

/**
 * Parses a server-sent event stream. `EventSource` is not an option, because it cannot send the
 * `Authorization` header.
 * @param {Response} response
 * @returns {AsyncGenerator<TailEvent>}
 */
async function* readEvents({ body }) {
  const reader = /** @type {ReadableStream} */ (body).pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) if (line.startsWith("data:")) yield JSON.parse(line.slice("data:".length));
  }
}

/**
 * Tails a user or room until `signal` aborts.
 * @param {Record<string, string>} target
 * @param {AbortSignal} signal
 */
export function startTail(target, signal) {
  const [status, bodies, paused] = ["tail-status", "bodies", "paused"].map(byId);
  /** @type {TailEvent[]} */
  const events = [];
  let timer = 0;
  let connection = new AbortController();

  function draw() {
    timer = 0;
    if (!signal.aborted && !paused.checked) update(byId("tail"), eventTable(events, "No events yet."));
  }

  /** @param {TailEvent} event */
  function add(event) {
    if (events.push(event) > EVENTS_MAX) events.shift();
    timer ||= setTimeout(draw, DRAW_MS);
  }

  /** @param {AbortSignal} signal */
  async function listen(signal) {
    const query = new URLSearchParams({ ...target, ...(bodies.checked && { bodies: "true" }) });
    const response = await request(`/v1/tail?${query}`, signal);
    setState(status, "good", "listening");
    try {
      for await (const event of readEvents(response)) add(event);
      setState(status, "soft", "connecting");
    } finally {
      if (!signal.aborted || events.length > 0) add({ at: Date.now(), event: "gap", detail: "The tail was interrupted. Events may be missing." });
    }
  }

  function connect() {
    connection.abort();
    connection = new AbortController();
    const combined = AbortSignal.any([signal, connection.signal]);
    setState(status, "soft", "connecting");
    void poll(() => RETRY_MS, combined, () => listen(combined), (error) => setState(status, "bad", errorMessage(error)));
  }

  // Message bodies are private, so the operator has to opt in again for each user or room.
  bodies.checked = paused.checked = false;
  bodies.addEventListener("change", connect, { signal });
  paused.addEventListener("change", draw, { signal });
  draw();
  connect();
}
