// What the support desk knows beside Ringpost: its people, the titles of its conversations, and the form of its messages.

/** @typedef {import("../../../../clients/js/index.d.ts").StoredMessage} StoredMessage */

export const NAMES = ["alice", "bob", "carol", "dave", "erin", "frank"];
export const AGENT = "bob";
export const ASSISTANT = "assistant";
/** The conversation in which the assistant answers. */
export const ASSISTED_ROOM = "ticket:44";

/** @type {Record<string, string>} */
const titles = await fetch("/api/titles").then((answer) => answer.json(), () => ({}));

export const ROOMS = Object.keys(titles);

/** @param {string} room */
export const titleOf = (room) => titles[room] ?? room;

/** Returns the text of a message. The backend sends strings, and this page objects. @param {StoredMessage} message */
export function textOf({ body, state }) {
  if (state === "deleted") return "This message was deleted";
  return typeof body === "string" ? body : String(body?.text ?? JSON.stringify(body));
}

const clock = new Intl.DateTimeFormat("en", { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** @param {StoredMessage} message */
export const timeOf = ({ ts }) => clock.format(ts);
