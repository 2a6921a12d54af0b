// One ticket: its messages, and what the user can do with it.

import { readersOf } from "/ringpost/live/index.js";

import { api } from "./api.js";
import { $, attempt, drawRows, input, setText } from "./dom.js";

/** @typedef {import("./main.js").Me} Me */
/** @typedef {import("../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../clients/js/index.d.ts").StoredMessage} StoredMessage */
/** @typedef {import("../../../clients/js/live.d.ts").Chat} Chat */

const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const NOTES = { open: "", cancelled: "Stopped", timed_out: "Timed out", edited: "Edited", deleted: "Deleted" };

/** @param {string} room @param {Me} me */
export function titleOf(room, me) {
  const [, customer, id] = room.split(":");
  return `${me.role === "agent" ? customer : "Ticket"} #${id}`;
}

/**
 * Shows a ticket until the returned function is called.
 * @param {Client} client @param {Chat} chat @param {string} room @param {Me} me
 */
export function showTicket(client, chat, room, me) {
  const field = input("#text");

  function draw() {
    const { conversation, messages, members, hasOlder } = chat.snapshot();
    const isOpen = conversation?.rights === "rw";
    const isAlone = members.length === 1;
    const others = members.map(({ user }) => user).filter((user) => user !== me.user);
    setText($("#members"), conversation?.rights === "r" ? "Closed" : `With ${isAlone ? "the assistant" : others.join(", ")}`);
    field.placeholder = isAlone ? "Try: Where is my parcel?" : "Write, or ask @assistant";
    $("#composer").hidden = conversation?.rights === "r";
    $("#escalate").hidden = !(isOpen && isAlone);
    $("#close").hidden = !(isOpen && me.role === "agent");
    $("#older").hidden = !hasOlder;
    drawRows("#messages", "#message-row", messages, drawMessage);
    // What stays unread causes a push notification.
    if (!document.hidden) chat.markRead();
  }

  /** @param {HTMLElement} row @param {StoredMessage} message */
  function drawMessage(row, message) {
    const { id, from, body, state, ts } = message;
    const readers = from === me.user ? readersOf(chat.snapshot(), message) : [];
    row.dataset.from = from;
    row.classList.toggle("mine", from === me.user);
    row.ariaBusy = String(state === "open");
    setText($(".from", row), `${from} · ${TIME.format(ts)}`);
    setText($(".text", row), body ?? "");
    setText($(".note", row), state ? NOTES[state] : readers.length ? `Read by ${readers.join(", ")}` : "");
    $("button", row).hidden = state !== "open";
    $("button", row).onclick = attempt(() => client.cancel({ room }, id, { author: from }));
  }

  // The text stays in the field until it is stored. The list then shows it as moderation has left it.
  $("#composer").onsubmit = attempt(async () => {
    if (field.readOnly) return;
    field.readOnly = true;
    try {
      await client.send({ room }, field.value);
      field.value = "";
      $("#scroller").scrollTop = 0;
    } finally {
      field.readOnly = false;
    }
  });
  $("#escalate").onclick = attempt(() => api(`tickets/${encodeURIComponent(room)}/escalate`));
  $("#close").onclick = attempt(() => api(`tickets/${encodeURIComponent(room)}/close`));
  $("#older").onclick = chat.loadOlder;
  document.onvisibilitychange = draw;
  chat.subscribe(draw);

  setText($("#title"), titleOf(room, me));
  $("#welcome").hidden = true;
  $("#ticket").hidden = false;
  field.value = "";
  field.focus();
  return chat.close;
}
