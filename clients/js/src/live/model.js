// The live lists of one client as a state machine without a clock and without a connection.

import { isReached } from "../position.js";
import { roomOf } from "../wire.js";
import { isEntry, isLoss } from "./entries.js";
import { List } from "./list.js";
import { Marker, Readers } from "./readers.js";
import { Timeline } from "./timeline.js";

/** @typedef {import("../../live.d.ts").ChatSnapshot} ChatSnapshot */
/** @typedef {import("../../live.d.ts").ListSnapshot} ListSnapshot */
/** @typedef {import("../../index.d.ts").RingpostError} RingpostError */
/** @typedef {import("./view.js").View} View */
/**
 * An open conversation.
 * - `isMember`: its views run, because the list does not rule the membership out
 * - `isClosed`: it stays only until its read position is accepted
 * @typedef {{
 *   room: string, timeline: Timeline, readers: Readers, marker: Marker, isMember: boolean, isClosed?: boolean,
 *   snapshot: () => ChatSnapshot,
 * }} Chat
 */

/** @param {import("./view.js").Host} host */
export function createModel(host) {
  const list = new List(host);
  /** @type {Set<Chat>} */
  const chats = new Set();
  let isOnline = false;
  /** Why there is no connection. @type {RingpostError | undefined} */
  let outage;
  /** No connection will follow. */
  let hasEnded = false;

  const viewsOf = (/** @type {Chat} */ { timeline, readers, marker, isClosed }) => (isClosed ? [marker] : [timeline, readers, marker]);
  /** Returns the views that have work to do. */
  const views = () => (isOnline ? [list, ...[...chats].filter(({ isMember }) => isMember).flatMap(viewsOf)] : []);

  /** Empties the chats of rooms that the user has lost, and fills those of rooms that it has got. */
  function followList() {
    for (const chat of chats) {
      if (chat.isClosed && (!chat.marker.isPending || chat.marker.error?.retry === false)) chats.delete(chat);
      if (chat.isMember !== list.lacks(chat.room)) continue;
      chat.isMember = !chat.isMember;
      for (const view of viewsOf(chat)) {
        view.clear();
        view.error = undefined;
        if (chat.isMember) view.start();
        else view.stop();
      }
    }
  }

  /** @param {List | Timeline} view @returns {import("../../live.d.ts").Status} */
  function statusOf({ isLive, isLoaded, error }) {
    return isLive ? "live" : hasEnded || error?.retry === false ? "failed" : isLoaded ? "stale" : "loading";
  }

  /** Keeps what is there, until there is a connection again. @param {RingpostError} [error] */
  function offline(error) {
    for (const view of views()) view.stop();
    isOnline = false;
    outage = error;
  }

  return {
    /** @type {() => ListSnapshot} */
    snapshot: cached(
      () => [list.version, outage, hasEnded],
      () => {
        const rooms = list.all();
        const unread = rooms.reduce((sum, { unread }) => sum + unread, 0);
        return { status: statusOf(list), unread, rooms, unavailable: list.unavailable, error: outage ?? list.error };
      },
    ),

    /** Loads everything again, for a new connection. */
    online() {
      isOnline = true;
      outage = undefined;
      for (const view of views()) view.start();
    },

    offline,

    /** Keeps what is there for good. All snapshots fail, also those of chats that are opened later. @param {RingpostError} error */
    end(error) {
      if (!hasEnded) offline(error);
      hasEnded = true;
    },

    /** Handles a frame of the current connection. @param {import("./view.js").Frame} frame */
    hear(frame) {
      const room = isEntry(frame) ? roomOf(/** @type {any} */ (frame)) : frame.room;
      const isForAll = isLoss(frame) && room === undefined;
      if (!isOnline || (room === undefined && !isForAll)) return;
      list.hear(frame);
      // The frames of a new membership do not continue those of the last one, and it may hide messages.
      const isNew = frame.type === "member" && frame.user === host.user();
      for (const chat of chats) {
        if (!chat.isMember || !(isForAll || chat.room === room)) continue;
        for (const view of viewsOf(chat)) isNew ? view.start() : view.hear(frame);
      }
    },

    /** Returns when `tick` has to be called next. */
    deadline: () => views().reduce((first, view) => Math.min(first, view.deadline()), Infinity),

    /** Does everything that is due. To be called after each input, and each reply. */
    tick() {
      followList();
      for (const view of views()) view.tick();
    },

    /** Opens a conversation. @param {string} room @param {import("../../live.d.ts").ChatOptions} [options] */
    open(room, { pageSize = 50, messagesMax = 1000 } = {}) {
      const timeline = new Timeline(host, room, { pageSize, messagesMax });
      const [readers, marker] = [new Readers(host, room), new Marker(host, room)];
      const messages = cached(() => [timeline.version], () => timeline.all());
      /** @type {Chat} */
      const chat = {
        ...{ room, timeline, readers, marker, isMember: !list.lacks(room) },
        snapshot: cached(
          () => [timeline.version, readers.version, marker.error, list.get(room), chat.isMember, outage, hasEnded],
          () => ({
            status: chat.isMember || hasEnded ? statusOf(timeline) : "absent",
            conversation: list.get(room),
            messages: messages(),
            hasOlder: timeline.hasOlder,
            isLoadingOlder: timeline.wantsOlder && statusOf(timeline) !== "failed",
            members: readers.members,
            memberCount: readers.count,
            error: outage ?? timeline.error ?? readers.error ?? marker.error,
          }),
        ),
      };
      chats.add(chat);
      for (const view of viewsOf(chat)) view.start();
      return {
        snapshot: chat.snapshot,
        loadOlder: () => timeline.loadOlder(),
        /** @param {import("../../index.d.ts").Position} [upTo] */
        markRead(upTo) {
          const [row, last] = [list.get(room), messages().at(-1)];
          const isRead = upTo ? isReached(row?.read, upTo) : row && !row.unread && (!last || isReached(row.read, last));
          // The top also covers the end of an answer, and the messages that are no longer stored.
          const position = upTo ?? timeline.top;
          if (isRead || !position) return;
          marker.mark(position);
          // A read that moves nothing causes no event, so a count that was wrong would stay.
          list.verify();
        },
        close: () => void (chat.isClosed = true),
      };
    },
  };
}

/**
 * Returns a function that makes a value again only when its inputs have changed.
 * @template T @param {() => unknown[]} inputs @param {() => T} make
 */
function cached(inputs, make) {
  /** @type {{inputs: unknown[], value: T} | undefined} */
  let last;
  return () => {
    const now = inputs();
    if (!last?.inputs.every((input, index) => input === now[index])) last = { inputs: now, value: make() };
    return last.value;
  };
}
