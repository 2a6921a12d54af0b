// The support desk's application model: its users and its message format.

/** @typedef {import("../../../../../clients/js/live.d.ts").ChatMessage} ChatMessage */

export const NAMES = ["alice", "bob", "carol", "dave", "erin", "frank"];
export const AGENT = "bob";
export const ASSISTANT = "assistant";
/** The conversation that the assistant responds in. */
export const ASSISTED_ROOM = "ticket:44";
export const REACTIONS = ["👍", "❤️", "🎉", "👋"];

/**
 * Titles of the rooms that the users on this page belong to, for the cluster panel.
 * @type {Map<string, string>}
 */
export const titles = new Map();

/**
 * Returns a room's title, or `key` itself for a user.
 * @param {string} key
 */
export const titleOf = (key) => titles.get(key) ?? key;

/** @param {string} user */
export const displayName = (user) => user[0].toUpperCase() + user.slice(1);

/**
 * Returns the message parts of the given type. Only assistant responses have parts.
 * @param {{body: any}} message
 * @param {string} type
 */
export const partsOf = ({ body }, type) => (Array.isArray(body) ? body.filter((part) => part.type === type) : []);

/**
 * Returns a message's display text. The backend sends strings or part arrays, whereas this page
 * sends objects.
 * @param {{body: any, state?: string}} message
 */
export function textOf(message) {
  const { body, state } = message;
  if (state === "deleted") return "This message was deleted";
  if (Array.isArray(body)) return partsOf(message, "text").map(({ text }) => text).join("");
  return typeof body === "string" ? body : String(body?.text ?? JSON.stringify(body));
}

/**
 * Splits text around `@name` mentions. The mentions end up at the odd indexes.
 * @param {string} text
 */
export const splitMentions = (text) => text.split(/((?<!\w)@\w+)/);

/**
 * Returns the user ID in an `@name` mention.
 * @param {string} mention
 */
export const mentionedUser = (mention) => mention.slice(1).toLowerCase();

const clock = new Intl.DateTimeFormat("en", { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** @param {{ts: number}} message */
export const timeOf = ({ ts }) => clock.format(ts);
