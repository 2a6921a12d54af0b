// The user, room and room list views.

import { ApiError, errorMessage, requestJson } from "./api.js";
import { count, make } from "./dom.js";
import { eventTable } from "./tail.js";
import { bytes, link, links, nodeName, NONE, panel, table, timestamp, totals, truncationNote } from "./widgets.js";

/**
 * @template T
 * @typedef {import("./widgets.js").Column<T>} Column
 */
/**
 * `summary` is shown above the live tail and `details` below it. `missing` lists the nodes that did
 * not respond.
 * @typedef {{ summary: Node, details: Node[], missing?: string[] }} View
 */

const ROWS_MAX = 100;

/**
 * @type {Column<{
 *   session: string, node: string, since: number, address?: string, protocol?: string,
 *   user_agent?: string, rooms?: string[], room_count?: number, queued_bytes?: number,
 * }>[]}
 */
const SESSION_COLUMNS = [
  ["Session", (it) => it.session],
  ["Node", (it) => nodeName(it.node)],
  ["Since", (it) => timestamp(it.since)],
  ["Address", (it) => it.address],
  ["Protocol", (it) => it.protocol],
  ["Queued", (it) => (it.queued_bytes === undefined ? NONE : bytes(it.queued_bytes)), "number"],
  ["User agent", (it) => it.user_agent, "prose"],
  ["Rooms", ({ rooms = [], room_count = 0 }) => (room_count ? make("div", "", links("room", rooms), make("p", "soft", truncationNote(rooms, room_count))) : NONE), "prose"],
];

/** @param {{ permissions: string }} member */
const permissionsLabel = ({ permissions }) => (permissions === "r" ? "read-only" : "read-write");

/**
 * @type {Column<{
 *   room: string, permissions: string, unread: number, last?: { ts: number, from: string },
 * }>[]}
 */
const CONVERSATION_COLUMNS = [
  ["Room", (it) => link("room", it.room), "prose"],
  ["Permissions", permissionsLabel],
  ["Unread", (it) => count(it.unread), "number"],
  ["Last message", ({ last }) => timestamp(last?.ts), "number"],
  ["From", ({ last }) => last && link("user", last.from)],
];

/** @type {Column<{ user: string, permissions: string, read: { offset: number } }>[]} */
const MEMBER_COLUMNS = [
  ["User", (it) => link("user", it.user), "prose"],
  ["Permissions", permissionsLabel],
  ["Read offset", (it) => String(it.read.offset), "number"],
];

/**
 * @type {Column<{
 *   room: string, owner: string, users: number, members: number, stored: number,
 *   per_minute: number, last_at?: number,
 * }>[]}
 */
const ROOM_COLUMNS = [
  ["Room", (it) => link("room", it.room), "prose"],
  ["Owner", (it) => nodeName(it.owner)],
  ["Messages/min", (it) => count(it.per_minute), "number"],
  ["Users present", (it) => count(it.users), "number"],
  ["Members", (it) => count(it.members), "number"],
  ["Stored messages", (it) => count(it.stored), "number"],
  ["Last message", (it) => timestamp(it.last_at), "number"],
];

/**
 * Encodes a user or room name as a URL path segment.
 * @param {string} name
 */
function pathSegment(name) {
  // Browsers normalize dot segments even when they are percent-encoded.
  if (name === "." || name === "..") throw new ApiError(400, "Browsers cannot request this name. Use the ringpost CLI instead.");
  return encodeURIComponent(name);
}

/**
 * @param {string} user
 * @param {AbortSignal} signal
 * @returns {Promise<View>}
 */
export async function userView(user, signal) {
  const { online, owner, successors, inbox, sessions, conversations, recent, missing } = await requestJson(`/v1/users/${pathSegment(user)}`, signal);
  const summary = totals([
    ["State", online ? "online" : "offline", online ? "good" : "soft"],
    ["Pending in inbox", count(inbox?.waiting ?? 0), inbox?.waiting ? "warning" : ""],
    ["Acknowledged offset", inbox ? String(inbox.acked) : NONE],
    ["Unread in rooms", conversations ? count(conversations.unread) : NONE],
    ["Owner", nodeName(owner)],
    ["Next owner", nodeName(successors[0])],
  ]);
  const { rooms = [], next, unavailable = [], partial } = conversations ?? {};
  const notes = [
    next && `latest ${rooms.length}`,
    unavailable.length && `unavailable: ${unavailable.join(", ")}`,
    partial && "the archive is unavailable",
  ];
  const details = [
    panel("Sessions", "", table(sessions, SESSION_COLUMNS)),
    panel("Recent rejections and disconnects", "", eventTable(recent)),
    panel("Conversations", notes.filter(Boolean).join("; "), table(rooms, CONVERSATION_COLUMNS, conversations ? "None." : "Unavailable.")),
  ];
  return { summary, details, missing };
}

/**
 * @param {string} name
 * @param {AbortSignal} signal
 * @returns {Promise<View>}
 */
export async function roomView(name, signal) {
  const [room, members] = await Promise.all([
    requestJson(`/v1/rooms/${pathSegment(name)}?details=true&limit=${ROWS_MAX}`, signal),
    requestJson(`/v1/rooms/${pathSegment(name)}/members?limit=${ROWS_MAX}`, signal).then(
      (page) => panel("Members", truncationNote(page.members, page.count), table(page.members, MEMBER_COLUMNS)),
      (error) => panel("Members", "", make("p", "bad", errorMessage(error))),
    ),
  ]);
  const optionalCount = (/** @type {number | undefined} */ number) => (number === undefined ? NONE : count(number));
  const summary = totals([
    ["Users present", count(room.count)],
    ["Members", optionalCount(room.members)],
    ["Messages/min", optionalCount(room.per_minute)],
    ["Stored messages", optionalCount(room.stored)],
    ["Last message", timestamp(room.last_at)],
    ["Owner", nodeName(room.owner)],
  ]);
  const present = panel("Users present", truncationNote(room.users, room.count), room.count ? links("user", room.users) : make("p", "soft", "None."));
  return { summary, details: [present, panel("Recent rejections", "", eventTable(room.recent)), members], missing: room.missing };
}

/**
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @returns {Promise<View>}
 */
export async function roomsView(prefix, signal) {
  const { rooms, total, missing } = await requestJson(`/v1/rooms?prefix=${encodeURIComponent(prefix)}&limit=${ROWS_MAX}`, signal);
  return { summary: panel("Busiest rooms", truncationNote(rooms, total), table(rooms, ROOM_COLUMNS)), details: [], missing };
}
