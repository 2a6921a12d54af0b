// The ticket view: messages, the composer and ticket actions.

import { readersOf } from "/ringpost/live/index.js";

import { api } from "./api.js";
import { textOf } from "./bodies.js";
import { $, input, renderRows, setText, withErrorBanner } from "./dom.js";

/** @typedef {import("./main.js").Me} Me */
/** @typedef {import("../../../clients/js/index.d.ts").Client} Client */
/** @typedef {import("../../../clients/js/live.d.ts").ChatMessage} ChatMessage */
/** @typedef {import("../../../clients/js/live.d.ts").Chat} Chat */

const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const NOTES = { pending: "Sending…", open: "", cancelled: "Stopped", timed_out: "Timed out", edited: "Edited", deleted: "Deleted" };

/**
 * The composer's text in each ticket that the user has switched away from, by room.
 * @type {Map<string, string>}
 */
const drafts = new Map();

/**
 * Shows a ticket, and returns a function that closes the view.
 * @param {Client} client @param {Chat} chat @param {string} room @param {Me} me
 */
export function showTicket(client, chat, room, me) {
  const field = input("#text");

  function render() {
    const { conversation, messages, members, hasOlder } = chat.snapshot();
    const isOpen = conversation?.permissions === "rw";
    const isAlone = members.length === 1;
    const others = members.map(({ user }) => user).filter((user) => user !== me.user);
    setText($("#title"), conversation?.data.title ?? "");
    setText($("#members"), conversation?.permissions === "r" ? "Closed" : `With ${isAlone ? "the assistant" : others.join(", ")}`);
    field.placeholder = isAlone ? "Try: Where is my parcel?" : "Write a reply, or ask @assistant";
    $("#composer").hidden = conversation?.permissions === "r";
    $("#escalate").hidden = !(isOpen && isAlone);
    $("#close").hidden = !(isOpen && me.role === "agent");
    $("#older").hidden = !hasOlder;
    renderRows("#messages", "#message-row", messages, renderMessage);
    // Messages left unread trigger a push notification.
    if (!document.hidden) chat.markRead();
  }

  /** @param {HTMLElement} row @param {ChatMessage} message */
  function renderMessage(row, message) {
    const { id, from, body, state, ts } = message;
    const readers = from === me.user ? readersOf(chat.snapshot(), message) : [];
    const note = state === "failed" ? `Not sent: ${message.error?.message}` : state && NOTES[state];
    row.dataset.from = from;
    row.dataset.state = state ?? "";
    row.classList.toggle("mine", from === me.user);
    row.ariaBusy = String(state === "open");
    setText($(".from", row), `${from} · ${TIME.format(ts)}`);
    setText($(".text", row), textOf(body));
    setText($(".note", row), note ?? (readers.length ? `Read by ${readers.join(", ")}` : ""));
    $(".stop", row).onclick = withErrorBanner(() => client.cancel({ room }, id, { author: from }));
    $(".discard", row).onclick = () => chat.discard(id);
  }

  // The message appears immediately, even while offline. Once stored, it is replaced by the
  // moderated version.
  $("#composer").onsubmit = withErrorBanner(() => {
    chat.send(field.value);
    field.value = "";
    $("#scroller").scrollTop = 0;
  });
  $("#escalate").onclick = withErrorBanner(() => api(`tickets/${encodeURIComponent(room)}/escalate`));
  $("#close").onclick = withErrorBanner(() => api(`tickets/${encodeURIComponent(room)}/close`));
  $("#older").onclick = chat.loadOlder;
  document.onvisibilitychange = render;
  chat.subscribe(render);

  $("#welcome").hidden = true;
  $("#ticket").hidden = false;
  field.value = drafts.get(room) ?? "";
  field.focus();
  return () => {
    drafts.set(room, field.value);
    chat.close();
  };
}
