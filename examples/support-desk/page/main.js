// Logs in, connects to Ringpost, and shows the list of tickets.

import { connect } from "/ringpost/index.js";
import { conversations } from "/ringpost/live/index.js";

import { api, LoggedOut } from "./api.js";
import { $, attempt, drawRows, input, setText } from "./dom.js";
import { showTicket } from "./ticket.js";

/** @typedef {{user: string, role: "customer" | "agent", nodes: string[]}} Me */

/** The client calls this for each connection, and before its token expires. */
async function token() {
  try {
    return (await api("token")).token;
  } catch (error) {
    if (error instanceof LoggedOut) location.reload();
    throw error;
  }
}

/** @param {Me} me */
function showDesk(me) {
  // The client finds the user's node, and another one if that dies. The live lists then load what they have missed.
  const client = connect({ url: me.nodes, token, catchUp: false });
  const list = conversations(client);
  let chosen = "";
  let hideTicket = () => {};

  /** @param {string} room */
  function choose(room) {
    if (room === chosen) return;
    hideTicket();
    chosen = room;
    hideTicket = showTicket(client, list.open(room), room, me);
    drawList();
  }

  function drawList() {
    const { unread, rooms } = list.snapshot();
    document.title = unread ? `(${unread}) Support desk` : "Support desk";
    drawRows("#tickets", "#ticket-row", rooms, (row, { room, data, unread, last }) => {
      row.dataset.room = room;
      setText($(".name", row), data.title ?? "");
      setText($(".unread", row), unread ? String(unread) : "");
      setText($(".last", row), last?.body ?? "");
      $("button", row).ariaCurrent = String(room === chosen);
      $("button", row).onclick = () => choose(room);
    });
  }

  list.subscribe(drawList);
  client.on("state", ({ state, node, error }) => {
    const texts = { connected: `Connected to ${node}`, connecting: "Connecting…", closed: error?.message ?? "" };
    $("#connection").dataset.state = state;
    setText($("#connection"), texts[state]);
  });

  $("#open").hidden = me.role !== "customer";
  $("#open").onsubmit = attempt(async () => {
    choose((await api("tickets", { title: input("#subject").value })).room);
    input("#subject").value = "";
  });
  $("#logout").onclick = attempt(async () => {
    await api("logout");
    await client.close();
    location.reload();
  });
  setText($("#me"), `${me.user} (${me.role})`);
  $("#desk").hidden = false;
}

function showLogin() {
  $("#login").onsubmit = attempt(async () => {
    await api("login", { user: input("#user").value.trim(), password: input("#password").value });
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
