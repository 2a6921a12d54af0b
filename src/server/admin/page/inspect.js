// The views of a user, of a room, and of the list of rooms.

import { call, reasonOf, Refusal } from "./api.js";
import { count, make } from "./dom.js";
import { eventTable } from "./tail.js";
import { bytes, link, links, moment, nodeName, NONE, panel, partOf, table, totals } from "./widgets.js";

/** @template T @typedef {import("./widgets.js").Column<T>} Column */
/**
 * What stands above and below the tail, and the nodes that did not answer.
 * @typedef {{ summary: Node, details: Node[], missing?: string[] }} View
 */

const ROWS_MAX = 100;

/**
 * @type {Column<{
 *   session: string, node: string, since: number, address?: string, protocol?: string, user_agent?: string, rooms?: string[],
 *   room_count?: number, queued_bytes?: number,
 * }>[]}
 */
const SESSIONS = [
  ["Session", (it) => it.session],
  ["Node", (it) => nodeName(it.node)],
  ["Since", (it) => moment(it.since)],
  ["Address", (it) => it.address],
  ["Protocol", (it) => it.protocol],
  ["Queued", (it) => (it.queued_bytes === undefined ? NONE : bytes(it.queued_bytes)), "number"],
  ["User agent", (it) => it.user_agent, "prose"],
  ["Rooms", ({ rooms = [], room_count = 0 }) => (room_count ? make("div", "", links("room", rooms), make("p", "soft", partOf(rooms, room_count))) : NONE), "prose"],
];

/** @param {{ rights: string }} member */
const rightsOf = ({ rights }) => (rights === "r" ? "read" : "read and write");

/** @type {Column<{ room: string, rights: string, unread: number, last?: { ts: number, from: string } }>[]} */
const CONVERSATIONS = [
  ["Room", (it) => link("room", it.room), "prose"],
  ["Rights", rightsOf],
  ["Unread", (it) => count(it.unread), "number"],
  ["Last message", ({ last }) => moment(last?.ts), "number"],
  ["From", ({ last }) => last && link("user", last.from)],
];

/** @type {Column<{ user: string, rights: string, read: { offset: number } }>[]} */
const MEMBERS = [
  ["User", (it) => link("user", it.user), "prose"],
  ["Rights", rightsOf],
  ["Read up to offset", (it) => String(it.read.offset), "number"],
];

/** @type {Column<{ room: string, owner: string, users: number, members: number, stored: number, per_minute: number, last_at?: number }>[]} */
const ROOMS = [
  ["Room", (it) => link("room", it.room), "prose"],
  ["Owner", (it) => nodeName(it.owner)],
  ["Messages a minute", (it) => count(it.per_minute), "number"],
  ["Users present", (it) => count(it.users), "number"],
  ["Members", (it) => count(it.members), "number"],
  ["Stored messages", (it) => count(it.stored), "number"],
  ["Last message", (it) => moment(it.last_at), "number"],
];

/** Returns a name as a part of a path. @param {string} name */
function segment(name) {
  // A browser resolves these, even if they are escaped.
  if (name === "." || name === "..") throw new Refusal(400, "A browser cannot ask for this name. Use the command ringpost.");
  return encodeURIComponent(name);
}

/** @param {string} user @param {AbortSignal} signal @returns {Promise<View>} */
export async function userView(user, signal) {
  const { online, owner, successors, inbox, sessions, conversations, recent, missing } = await call(`/v1/users/${segment(user)}`, signal);
  const summary = totals([
    ["State", online ? "online" : "offline", online ? "good" : "soft"],
    ["Waiting in the inbox", count(inbox?.waiting ?? 0), inbox?.waiting ? "warning" : ""],
    ["Acknowledged offset", inbox ? String(inbox.acked) : NONE],
    ["Unread in rooms", conversations ? count(conversations.unread) : NONE],
    ["Owner", nodeName(owner)],
    ["Next owner", nodeName(successors[0])],
  ]);
  const { rooms = [], next, unavailable = [] } = conversations ?? {};
  const notes = [next && `the newest ${rooms.length}`, unavailable.length && `unavailable: ${unavailable.join(", ")}`];
  const details = [
    panel("Sessions", "", table(sessions, SESSIONS)),
    panel("Recent refusals and closes", "", eventTable(recent)),
    panel("Conversations", notes.filter(Boolean).join("; "), table(rooms, CONVERSATIONS, conversations ? "None." : "Unavailable.")),
  ];
  return { summary, details, missing };
}

/** @param {string} name @param {AbortSignal} signal @returns {Promise<View>} */
export async function roomView(name, signal) {
  const [room, members] = await Promise.all([
    call(`/v1/rooms/${segment(name)}?details=true&limit=${ROWS_MAX}`, signal),
    call(`/v1/rooms/${segment(name)}/members?limit=${ROWS_MAX}`, signal).then(
      (page) => panel("Members", partOf(page.members, page.count), table(page.members, MEMBERS)),
      (error) => panel("Members", "", make("p", "bad", reasonOf(error))),
    ),
  ]);
  const known = (/** @type {number | undefined} */ number) => (number === undefined ? NONE : count(number));
  const summary = totals([
    ["Users present", count(room.count)],
    ["Members", known(room.members)],
    ["Messages a minute", known(room.per_minute)],
    ["Stored messages", known(room.stored)],
    ["Last message", moment(room.last_at)],
    ["Owner", nodeName(room.owner)],
  ]);
  const present = panel("Users present", partOf(room.users, room.count), room.count ? links("user", room.users) : make("p", "soft", "None."));
  return { summary, details: [present, panel("Recent refusals", "", eventTable(room.recent)), members], missing: room.missing };
}

/** @param {string} prefix @param {AbortSignal} signal @returns {Promise<View>} */
export async function roomsView(prefix, signal) {
  const { rooms, total, missing } = await call(`/v1/rooms?prefix=${encodeURIComponent(prefix)}&limit=${ROWS_MAX}`, signal);
  return { summary: panel("Busiest rooms", partOf(rooms, total), table(rooms, ROOMS)), details: [], missing };
}
