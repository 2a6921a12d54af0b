// What the support desk knows beside Ringpost: its people, and the form of its messages.

/** @typedef {import("../../../../clients/js/live.d.ts").ChatMessage} ChatMessage */

export const NAMES = ["alice", "bob", "carol", "dave", "erin", "frank"];
export const AGENT = "bob";
export const ASSISTANT = "assistant";
/** The conversation in which the assistant answers. */
export const ASSISTED_ROOM = "ticket:44";
export const REACTIONS = ["👍", "❤️", "🎉", "👋"];

/** The titles of the rooms that any user of this page has, for the drawing of the cluster. @type {Map<string, string>} */
export const titles = new Map();

/** Returns the title of a room. For a user it returns the name. @param {string} key */
export const titleOf = (key) => titles.get(key) ?? key;

/** @param {string} user */
export const nameOf = (user) => user[0].toUpperCase() + user.slice(1);

/** Returns a message's parts of one type. Only the assistant's answers have parts. @param {{body: any}} message @param {string} type */
export const partsOf = ({ body }, type) => (Array.isArray(body) ? body.filter((part) => part.type === type) : []);

/** Returns the text of a message. The backend sends strings and parts, and this page objects. @param {{body: any, state?: string}} message */
export function textOf(message) {
  const { body, state } = message;
  if (state === "deleted") return "This message was deleted";
  if (Array.isArray(body)) return partsOf(message, "text").map(({ text }) => text).join("");
  return typeof body === "string" ? body : String(body?.text ?? JSON.stringify(body));
}

/** Splits a text so that each `@name` is a piece of its own, at an odd index. @param {string} text */
export const piecesOf = (text) => text.split(/((?<!\w)@\w+)/);

/** Returns the user of a piece `@name`. @param {string} piece */
export const userOf = (piece) => piece.slice(1).toLowerCase();

const clock = new Intl.DateTimeFormat("en", { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** @param {{ts: number}} message */
export const timeOf = ({ ts }) => clock.format(ts);
