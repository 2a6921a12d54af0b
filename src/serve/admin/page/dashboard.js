// Dashboard entry point. Prompts for the API key, routes on the URL fragment, and refreshes the
// current view.

import { ApiError, apiKey, errorMessage, poll, requestJson } from "./api.js";
import { byId } from "./dom.js";
import { roomsView, roomView, userView } from "./inspect.js";
import { drawOverview, markOverviewStale } from "./overview.js";
import { bindSendForm } from "./send.js";
import { Stats } from "./stats.js";
import { startTail } from "./tail.js";
import { setState, update, viewHash } from "./widgets.js";

const REFRESH_MS = 2_000;
/** Listing rooms is expensive, because every node scans all of its rooms. */
const ROOMS_REFRESH_MS = 60_000;
const DEBOUNCE_MS = 250;
/** How long a request may be pending before the status stops showing "live". */
const SLOW_MS = 5_000;

const stats = new Stats();
/** Aborts the current view's requests and event listeners on navigation. */
let viewController = new AbortController();
let debounceTimer = 0;

/** Shows the view for the URL fragment: `#cluster`, `#rooms=PREFIX`, `#user=ID` or `#room=NAME`. */
function route() {
  clearTimeout(debounceTimer);
  viewController.abort();
  viewController = new AbortController();
  const { signal } = viewController;
  const [[kind, name] = ["", ""]] = new URLSearchParams(location.hash.slice(1));
  if (name && (kind === "user" || kind === "room")) {
    const [title, loadView] = kind === "user" ? ["User", userView] : ["Room", roomView];
    show(kind, `${title} ${name}`);
    refresh(REFRESH_MS, signal, () => loadView(name, signal), drawView);
    startTail({ [kind]: name }, signal);
    bindSendForm({ [kind]: name }, signal);
  } else if (kind === "rooms") {
    show(kind, "Rooms");
    byId("prefix").value = name;
    refresh(ROOMS_REFRESH_MS, signal, () => roomsView(name, signal), drawView);
  } else {
    show("cluster", "Cluster");
    const load = () => Promise.all([requestJson("/v1/cluster", signal), requestJson(`/v1/stats?since=${stats.since}`, signal)]);
    refresh(REFRESH_MS, signal, load, ([cluster, response]) => {
      stats.add(response);
      update(byId("error"));
      drawOverview(cluster, stats);
    });
  }
}

/**
 * @param {string} view
 * @param {string} title
 */
function show(view, title) {
  for (const part of byId("main").querySelectorAll("[data-views]")) part.hidden = !part.dataset.views.split(" ").includes(view);
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.getAttribute("href") === `#${view}` ? "page" : null;
  for (const id of ["error", "summary", "details"]) update(byId(id));
  update(byId("title"), title);
  byId("title").classList.toggle("unseen", view === "cluster");
  document.title = `${title} · Ringpost`;
}

/** @param {import("./inspect.js").View} view */
function drawView({ summary, details, missing = [] }) {
  update(byId("error"), missing.length ? `Partial results: no response from ${missing.join(", ")}.` : "");
  update(byId("summary"), summary);
  update(byId("details"), ...details);
}

/**
 * @template T
 * @param {number} delayMs
 * @param {AbortSignal} signal
 * @param {() => Promise<T>} load
 * @param {(loaded: T) => void} draw
 */
function refresh(delayMs, signal, load, draw) {
  let hasFailed = false;
  async function refreshOnce() {
    const slowTimer = setTimeout(setStatus, SLOW_MS, "warning", "waiting for node");
    const loaded = await load().catch((error) => void (signal.aborted || showFailure(error)));
    clearTimeout(slowTimer);
    hasFailed = !loaded;
    if (!loaded || signal.aborted) return;
    setStatus("good", "live");
    draw(loaded);
  }
  void poll(() => (hasFailed ? REFRESH_MS : delayMs), signal, refreshOnce, reportError);
}

/**
 * @param {string} tone
 * @param {string} text
 */
function setStatus(tone, text) {
  setState(byId("status"), tone, text);
  byId("main").hidden = false;
  byId("key-form").hidden = true;
  byId("forget").hidden = !apiKey.get();
  for (const part of byId("main").querySelectorAll("[data-views]")) part.classList.toggle("stale", tone !== "good");
  if (tone !== "good") markOverviewStale();
}

/** @param {unknown} error */
function showFailure(error) {
  const status = error instanceof ApiError ? error.status : undefined;
  if (status === 401) return promptForKey(apiKey.get() ? "Invalid API key." : "");
  if (status === 403 && apiKey.get()) return promptForKey(errorMessage(error));
  setStatus("bad", "stale");
  update(byId("error"), errorMessage(error), status ? "" : " Retrying. You can also open this dashboard on any other node.");
}

/** @param {string} reason why the previous key was rejected, or an empty string */
function promptForKey(reason) {
  viewController.abort();
  apiKey.clear();
  byId("main").hidden = byId("forget").hidden = true;
  byId("key-form").hidden = false;
  update(byId("key-error"), reason);
  setState(byId("status"), "soft", "API key required");
  byId("key").focus();
}

byId("key-form").addEventListener("submit", (/** @type {Event} */ event) => {
  event.preventDefault();
  const typed = byId("key").value.trim();
  byId("key").value = "";
  // The key is sent in an HTTP header, which restricts the character set.
  if (!/^[\x21-\x7e]+$/.test(typed)) return promptForKey("API keys contain only printable ASCII characters, without spaces.");
  apiKey.set(typed);
  route();
});
byId("forget").addEventListener("click", () => promptForKey(""));
byId("find").addEventListener("submit", (/** @type {SubmitEvent} */ event) => {
  event.preventDefault();
  // Pasted names often have stray spaces. A name that really has them is reachable through its links.
  location.hash = viewHash(event.submitter?.getAttribute("value") ?? "user", byId("name").value.trim());
});
byId("prefix").addEventListener("input", () => {
  history.replaceState(null, "", viewHash("rooms", byId("prefix").value));
  clearTimeout(debounceTimer);
  debounceTimer = setTimeout(route, DEBOUNCE_MS);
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
