// Logs in, connects to Ringpost, and renders the ticket list.

import { connect } from "/ringpost/index.js";
import { conversations } from "/ringpost/live/index.js";
import { indexedStorage } from "/ringpost/storage.js";

import { actAs, api, LoggedOut } from "./api.js";
import { textOf } from "./bodies.js";
import { $, input, renderRows, setText, withErrorBanner } from "./dom.js";
import { showTicket } from "./ticket.js";

/** @typedef {{user: string, role: "customer" | "agent", nodes: string[]}} Me */

/** Tells the other tabs of a login or logout, because they share the session cookie. */
const sessionChanges = new BroadcastChannel("session");

/** Fetches a token. The client calls this on each connection and before the token expires. */
const token = async () => (await api("token")).token;

/** @param {Me} me */
function showDesk(me) {
  actAs(me.user);
  sessionChanges.onmessage = () => location.reload();

  // The client locates the user's node and fails over if it dies. The live lists reload anything
  // they missed, so `catchUp` is not needed.
  const client = connect({ url: me.nodes, token, catchUp: false });
  // The storage keeps the tickets and any unsent messages across a reload.
  const storage = indexedStorage({ user: me.user, onError: console.warn });
  const list = conversations(client, { storage });
  let selected = "";
  let hideTicket = () => {};

  /** @param {string} room */
  function select(room) {
    if (room === selected) return;
    hideTicket();
    selected = room;
    hideTicket = showTicket(client, list.open(room), room, me);
    renderList();
  }

  function renderList() {
    const { unread, rooms } = list.snapshot();
    document.title = unread ? `(${unread}) Support desk` : "Support desk";
    renderRows("#tickets", "#ticket-row", rooms, (row, { room, data, unread, last }) => {
      row.dataset.room = room;
      setText($(".name", row), data.title ?? "");
      setText($(".unread", row), unread ? String(unread) : "");
      setText($(".last", row), textOf(last?.body));
      $("button", row).ariaCurrent = String(room === selected);
      $("button", row).onclick = () => select(room);
    });
  }

  list.subscribe(renderList);
  client.on("state", ({ state, node, error }) => {
    const labels = { connected: `Connected to ${node}`, connecting: "Connecting…", closed: error?.message ?? "" };
    $("#connection").dataset.state = state;
    setText($("#connection"), labels[state]);
  });

  $("#open").hidden = me.role !== "customer";
  $("#open").onsubmit = withErrorBanner(async () => {
    select((await api("tickets", { title: input("#subject").value })).room);
    input("#subject").value = "";
  });
  $("#logout").onclick = withErrorBanner(async () => {
    // Start both at once, so that a failure of one does not prevent the other.
    await Promise.all([storage.clear().catch(console.warn), api("logout")]);
    sessionChanges.postMessage("logout");
    await client.close();
    location.reload();
  });
  setText($("#me"), `${me.user} (${me.role})`);
  $("#desk").hidden = false;
}

function showLogin() {
  $("#login").onsubmit = withErrorBanner(async () => {
    await api("login", { user: input("#user").value.trim(), password: input("#password").value });
    sessionChanges.postMessage("login");
    location.reload();
  });
  $("#login").hidden = false;
  $("#user").focus();
}

try {
  showDesk(await api("me"));
} catch (error) {
  if (error instanceof LoggedOut) showLogin();
  else setText($("#problem"), String(error));
}
