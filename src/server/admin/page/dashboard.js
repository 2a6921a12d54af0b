// The dashboard: asks for the key, shows the view that the address names, and keeps it up to date.

import { call, key, reasonOf, Refusal, repeat } from "./api.js";
import { byId } from "./dom.js";
import { roomsView, roomView, userView } from "./inspect.js";
import { drawOverview } from "./overview.js";
import { offerSending } from "./send.js";
import { Stats } from "./stats.js";
import { follow } from "./tail.js";
import { addressOf, setState, update } from "./widgets.js";

const REFRESH_MS = 2_000;
/** For the list of rooms, each node goes through all its rooms. */
const ROOMS_REFRESH_MS = 60_000;
const TYPING_MS = 250;
/** After this time without an answer, the page no longer claims to be live. */
const SLOW_MS = 5_000;

const stats = new Stats();
/** Ends the requests and the listeners of the present view. */
let leaving = new AbortController();
let typing = 0;

/** Shows the view of `#cluster`, `#rooms=PREFIX`, `#user=ID` or `#room=NAME`. */
function route() {
  clearTimeout(typing);
  leaving.abort();
  leaving = new AbortController();
  const { signal } = leaving;
  const [[kind, name] = ["", ""]] = new URLSearchParams(location.hash.slice(1));
  if (name && (kind === "user" || kind === "room")) {
    const [title, viewOf] = kind === "user" ? ["User", userView] : ["Room", roomView];
    show(kind, `${title} ${name}`);
    refresh(REFRESH_MS, signal, () => viewOf(name, signal), drawView);
    follow({ [kind]: name }, signal);
    offerSending({ [kind]: name }, signal);
  } else if (kind === "rooms") {
    show(kind, "Rooms");
    byId("prefix").value = name;
    refresh(ROOMS_REFRESH_MS, signal, () => roomsView(name, signal), drawView);
  } else {
    show("cluster", "Cluster");
    const load = () => Promise.all([call("/v1/cluster", signal), call(`/v1/stats?since=${stats.since}`, signal)]);
    refresh(REFRESH_MS, signal, load, ([cluster, answer]) => {
      stats.add(answer);
      update(byId("fault"));
      drawOverview(cluster, stats);
    });
  }
}

/** @param {string} view @param {string} title */
function show(view, title) {
  for (const part of byId("main").querySelectorAll("[data-views]")) part.hidden = !part.dataset.views.split(" ").includes(view);
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.getAttribute("href") === `#${view}` ? "page" : null;
  for (const id of ["fault", "summary", "details"]) update(byId(id));
  update(byId("title"), title);
  byId("title").classList.toggle("unseen", view === "cluster");
  document.title = `${title} · Ringpost`;
}

/** @param {import("./inspect.js").View} view */
function drawView({ summary, details, missing = [] }) {
  update(byId("fault"), missing.length ? `This is incomplete: no answer from ${missing.join(", ")}.` : "");
  update(byId("summary"), summary);
  update(byId("details"), ...details);
}

/** @template T @param {number} pauseMs @param {AbortSignal} signal @param {() => Promise<T>} load @param {(loaded: T) => void} draw */
function refresh(pauseMs, signal, load, draw) {
  let hasFailed = false;
  async function once() {
    const slow = setTimeout(setStatus, SLOW_MS, "warning", "waiting for the node");
    const loaded = await load().catch((error) => void (signal.aborted || showFailure(error)));
    clearTimeout(slow);
    hasFailed = !loaded;
    if (!loaded || signal.aborted) return;
    setStatus("good", "live");
    draw(loaded);
  }
  void repeat(() => (hasFailed ? REFRESH_MS : pauseMs), signal, once, reportError);
}

/** @param {string} tone @param {string} text */
function setStatus(tone, text) {
  setState(byId("status"), tone, text);
  byId("main").hidden = false;
  byId("key-form").hidden = true;
  byId("forget").hidden = !key.get();
  for (const part of byId("main").querySelectorAll("[data-views]")) part.classList.toggle("stale", tone !== "good");
}

/** @param {unknown} error */
function showFailure(error) {
  const status = error instanceof Refusal ? error.status : undefined;
  if (status === 401) return askForKey(key.get() ? "The node does not know this key." : "");
  if (status === 403 && key.get()) return askForKey(reasonOf(error));
  setStatus("bad", "not up to date");
  update(byId("fault"), reasonOf(error), status ? "" : " The page keeps trying. Every other node has the same dashboard.");
}

/** @param {string} refusal empty if no key was refused */
function askForKey(refusal) {
  leaving.abort();
  key.forget();
  byId("main").hidden = byId("forget").hidden = true;
  byId("key-form").hidden = false;
  update(byId("key-refused"), refusal);
  setState(byId("status"), "soft", "a key is needed");
  byId("key").focus();
}

byId("key-form").addEventListener("submit", (/** @type {Event} */ event) => {
  event.preventDefault();
  const typed = byId("key").value.trim();
  byId("key").value = "";
  // Headers cannot contain other characters.
  if (!/^[\x21-\x7e]+$/.test(typed)) return askForKey("A key has only visible ASCII characters.");
  key.set(typed);
  route();
});
byId("forget").addEventListener("click", () => askForKey(""));
byId("find").addEventListener("submit", (/** @type {SubmitEvent} */ event) => {
  event.preventDefault();
  location.hash = addressOf(event.submitter?.getAttribute("value") ?? "user", byId("name").value);
});
byId("prefix").addEventListener("input", () => {
  history.replaceState(null, "", addressOf("rooms", byId("prefix").value));
  clearTimeout(typing);
  typing = setTimeout(route, TYPING_MS);
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || document.activeElement?.matches("input:not([type=checkbox]), textarea")) return;
  event.preventDefault();
  byId("name").focus();
  byId("name").select();
});
addEventListener("hashchange", () => {
  route();
  byId("title").focus();
});
route();
