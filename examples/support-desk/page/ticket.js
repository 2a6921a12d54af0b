// One ticket: its messages, and what the user can do with it.

import { readersOf } from "/ringpost/live/index.js";

import { api } from "./api.js";
import { $, attempt, drawRows, input, setText } from "./dom.js";

/** @typedef {import("./main.js").Me} Me */
/** @typedef {import("../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../clients/js/live.d.ts").ChatMessage} ChatMessage */
/** @typedef {import("../../../clients/js/live.d.ts").Chat} Chat */

const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const NOTES = { pending: "Sending…", open: "", cancelled: "Stopped", timed_out: "Timed out", edited: "Edited", deleted: "Deleted" };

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
    setText($("#title"), conversation?.data.title ?? "");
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

  /** @param {HTMLElement} row @param {ChatMessage} message */
  function drawMessage(row, message) {
    const { id, from, body, state, ts } = message;
    const readers = from === me.user ? readersOf(chat.snapshot(), message) : [];
    const note = state === "failed" ? `Not sent: ${message.error?.message}` : state && NOTES[state];
    row.dataset.from = from;
    row.dataset.state = state ?? "";
    row.classList.toggle("mine", from === me.user);
    row.ariaBusy = String(state === "open");
    setText($(".from", row), `${from} · ${TIME.format(ts)}`);
    setText($(".text", row), body ?? "");
    setText($(".note", row), note ?? (readers.length ? `Read by ${readers.join(", ")}` : ""));
    $(".stop", row).onclick = attempt(() => client.cancel({ room }, id, { author: from }));
    $(".discard", row).onclick = () => chat.discard(id);
  }

  // The message shows at once, also without a connection. When it is stored, it shows as moderation has left it.
  $("#composer").onsubmit = attempt(() => {
    chat.send(field.value);
    field.value = "";
    $("#scroller").scrollTop = 0;
  });
  $("#escalate").onclick = attempt(() => api(`tickets/${encodeURIComponent(room)}/escalate`));
  $("#close").onclick = attempt(() => api(`tickets/${encodeURIComponent(room)}/close`));
  $("#older").onclick = chat.loadOlder;
  document.onvisibilitychange = draw;
  chat.subscribe(draw);

  $("#welcome").hidden = true;
  $("#ticket").hidden = false;
  field.value = "";
  field.focus();
  return chat.close;
}
