// The core of the live lists: a state machine that performs no I/O. It owns one client's room list,
// outbox and open chats, routes frames to them and drives their timers.

import { roomOf } from "../wire.js";
import { Chat } from "./chat.js";
import { isLoss, reactionOf } from "./entries.js";
import { List } from "./list.js";
import { Outbox } from "./outbox.js";
import { cached } from "./view.js";

/** @typedef {import("../../index.d.ts").RingpostError} RingpostError */

/** @param {import("./view.js").Host} host */
export function createModel(host) {
  const list = new List(host);
  const outbox = new Outbox(host);
  /** @type {import("./chat.js").Shared} */
  const shared = { host, list, outbox, isOnline: false, hasEnded: false };
  /** @type {Set<Chat>} */
  const chats = new Set();
  /**
   * Rooms for which the client may hold a member presence subscription.
   * @type {Set<string>}
   */
  const watched = new Set();

  /** Returns the views that are currently active. */
  const views = () =>
    shared.isOnline
      ? [list, ...[...chats].flatMap(({ isMember, views }) => (isMember ? views : []))]
      : [];
  /**
   * Returns the open chats for a room.
   * @param {string} room
   */
  const chatsOf = (room) =>
    [...chats].filter((chat) => chat.room === room && chat.isMember && !chat.isClosed);

  /** @type {Parameters<Outbox["settle"]>[0]} */
  const areShown = (operation) =>
    chatsOf(operation.to.room).map(({ timeline }) => {
      if (!operation.type) return !!timeline.get(operation);
      const message = timeline.get(operation.target);
      return !message || !!reactionOf(message, operation.name)?.mine === operation.on;
    });

  /**
   * Clears the chats of rooms that the user was removed from, and loads those of rooms that the
   * user was added to. Also removes closed chats that have no read position left to send.
   */
  function syncMemberships() {
    for (const chat of chats) {
      if (chat.isClosed && (!chat.marker.isPending || chat.marker.error?.retry === false)) {
        chats.delete(chat);
      }
      if (chat.isMember === list.isNonMember(chat.room)) chat.reset(!chat.isMember);
    }
  }

  /**
   * Ends presence subscriptions that no chat needs. Otherwise the client would renew them on every
   * connection.
   */
  function unwatch() {
    for (const room of watched) {
      if (chatsOf(room).length && !shared.hasEnded) continue;
      watched.delete(room);
      host.request({ type: "unsubscribe", room }, () => {});
    }
  }

  /**
   * Stops all views, keeping their content until the next connection.
   * @param {RingpostError} [error]
   */
  function offline(error) {
    for (const view of views()) view.stop();
    for (const { typing } of chats) typing.expire(Infinity);
    shared.isOnline = false;
    shared.outage = error;
  }

  /** @param {import("./view.js").Frame} frame */
  function apply(frame) {
    const room = frame.stream ? roomOf(/** @type {any} */ (frame)) : frame.room;
    const isForAll = room === undefined && (isLoss(frame) || frame.type === "presence_change");
    if (!shared.isOnline || (room === undefined && !isForAll)) return;
    list.onFrame(frame);
    outbox.onFrame(frame);
    // Reload when the user's own membership changes. The new membership's frames do not continue
    // from the old one's, and it may hide earlier messages.
    const isNew = frame.type === "member" && frame.user === host.user();
    for (const chat of chats) {
      if (!chat.isMember || !(isForAll || chat.room === room)) continue;
      chat.typing.onFrame(frame);
      for (const view of chat.views) {
        if (isNew) view.start();
        else view.onFrame(frame);
      }
    }
  }

  return {
    list,
    outbox,

    /** @type {() => import("../../live.d.ts").ListSnapshot} */
    snapshot: cached(
      () => [list.version, shared.outage, shared.hasEnded],
      () => {
        const [rooms, unread] = [list.all(), list.unread()];
        return {
          status: list.status(shared.hasEnded),
          unread,
          rooms,
          unavailable: list.unavailable,
          error: shared.outage ?? list.error,
        };
      },
    ),

    /** Reloads everything on a new connection. */
    online() {
      shared.isOnline = true;
      shared.outage = undefined;
      outbox.online();
      for (const view of views()) view.start();
    },

    offline,

    /** Hands the pending read positions to the client, because there may be no further tick. */
    flushReads() {
      if (!shared.hasEnded) for (const { marker } of chats) marker.flush();
    },

    /**
     * Stops permanently, keeping the current content. Every snapshot becomes `failed`, including
     * those of chats opened later.
     * @param {RingpostError} error
     */
    end(error) {
      if (shared.hasEnded) return;
      offline(error);
      outbox.end(error);
      shared.hasEnded = true;
    },

    /** Clears all content after a different user has logged in. */
    clear() {
      list.clear();
      outbox.clear();
      for (const chat of chats) chat.reset(true);
    },

    /**
     * Handles a frame from the current connection, or a presence change.
     * @param {import("./view.js").Frame} frame
     */
    onFrame(frame) {
      const { type, room, reads } = frame;
      if (type !== "read") return apply(frame);
      // The views handle one member's position at a time.
      for (const read of reads) apply({ type, room, ...read });
    },

    /** Returns when `tick` must next be called. */
    deadline() {
      const timed = shared.isOnline
        ? [...views(), outbox, ...[...chats].map(({ typing }) => typing)]
        : [];
      return timed.reduce((first, timer) => Math.min(first, timer.deadline()), Infinity);
    },

    /** Runs any work that is due. Must be called after every input and every reply. */
    tick() {
      syncMemberships();
      unwatch();
      outbox.settle(areShown, shared.isOnline);
      if (shared.isOnline) outbox.tick();
      for (const view of views()) view.tick();
      for (const { room, isClosed, timeline, presence, typing } of chats) {
        typing.expire(host.now());
        if (presence.isLoading && !isClosed) watched.add(room);
        if (timeline.status(shared.hasEnded) === "failed") timeline.endJump(false);
      }
    },

    /**
     * Opens a conversation.
     * @param {string} room
     * @param {import("../../live.d.ts").ChatOptions} [options]
     */
    open(room, options) {
      const chat = new Chat(shared, room, options);
      chats.add(chat);
      return chat;
    },
  };
}
