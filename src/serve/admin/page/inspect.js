// The user, room and room list views.

import { ApiError, errorMessage, requestJson } from "./api.js";
import { count, make } from "./dom.js";
import { eventTable } from "./tail.js";
import { bytes, card, link, links, nodeName, NONE, panel, table, timestamp, totals, truncationNote } from "./widgets.js";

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
 * Formats a room's member or message count. Nodes report 0 for a room that only the archive has.
 * @param {{ passive?: boolean }} room
 * @param {number} [number] absent if the room's owner did not respond
 */
function roomCount({ passive }, number) {
  if (passive) return "archived";
  return number === undefined ? NONE : count(number);
}

/**
 * @typedef {{
 *   room: string, owner: string, users: number, members: number, stored: number,
 *   per_minute: number, last_at?: number, passive?: boolean,
 * }} RoomSummary
 */

/** @type {Column<RoomSummary>[]} */
const ROOM_COLUMNS = [
  ["Room", (it) => link("room", it.room), "prose"],
  ["Owner", (it) => nodeName(it.owner)],
  ["Messages/min", (it) => count(it.per_minute), "number"],
  ["Users present", (it) => count(it.users), "number"],
  ["Members", (it) => roomCount(it, it.members), "number"],
  ["Stored messages", (it) => roomCount(it, it.stored), "number"],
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
  // Listing the members loads an archived room, so it must finish before the room's counts are read.
  const members = await requestJson(`/v1/rooms/${pathSegment(name)}/members?limit=${ROWS_MAX}`, signal).then(
    (page) => panel("Members", truncationNote(page.members, page.count), table(page.members, MEMBER_COLUMNS)),
    (error) => panel("Members", "", make("p", "bad", errorMessage(error))),
  );
  const room = await requestJson(`/v1/rooms/${pathSegment(name)}?details=true&limit=${ROWS_MAX}`, signal);
  const rejections = panel("Recent rejections", "", eventTable(room.recent));
  // Rooms are created by being used, so the API reports an unknown name as an empty room.
  if (!room.passive && [room.count, room.members, room.stored].every((number) => number === 0)) {
    const explanation = make("p", "", "No room with this name has members, stored messages or users present. Names are case-sensitive.");
    return { summary: card("No such room", "", explanation), details: [rejections], missing: room.missing };
  }
  const summary = totals([
    ["Users present", count(room.count)],
    ["Members", roomCount(room, room.members)],
    ["Messages/min", room.per_minute === undefined ? NONE : count(room.per_minute)],
    ["Stored messages", roomCount(room, room.stored)],
    ["Last message", timestamp(room.last_at)],
    ["Owner", nodeName(room.owner)],
  ]);
  const present = panel("Users present", truncationNote(room.users, room.count), room.count ? links("user", room.users) : make("p", "soft", "None."));
  return { summary, details: [present, rejections, members], missing: room.missing };
}

/**
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @returns {Promise<View>}
 */
export async function roomsView(prefix, signal) {
  const path = `/v1/rooms?prefix=${encodeURIComponent(prefix)}&limit=${ROWS_MAX}`;
  // Only the listing by name includes archived rooms.
  const [busiest, byName] = await Promise.all([requestJson(path, signal), requestJson(`${path}&order=name`, signal)]);
  /** @type {RoomSummary[]} */
  const both = [...busiest.rooms, ...byName.rooms];
  const rooms = both.filter(({ room }, index) => both.findIndex((it) => it.room === room) === index);
  const notes = [
    "busiest first",
    byName.next && "there are more: filter by prefix to find them",
    byName.partial && "some may be missing: a partition or the archive is unavailable",
  ];
  const summary = panel("Rooms", notes.filter(Boolean).join("; "), table(rooms, ROOM_COLUMNS));
  return { summary, details: [], missing: [...new Set([...busiest.missing, ...byName.missing])] };
}
