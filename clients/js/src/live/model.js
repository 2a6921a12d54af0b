// The live lists of one client as a state machine without a clock and without a connection.

import { roomOf } from "../wire.js";
import { Chat } from "./chat.js";
import { isLoss, reactionOf } from "./entries.js";
import { List } from "./list.js";
import { Outbox } from "./outbox.js";
import { cached } from "./view.js";

/** @typedef {import("../../index.d.ts").RingpostError} RingpostError */

/** @param {import("./view.js").Host} host */
export function createModel(host) {
  const [list, outbox] = [new List(host), new Outbox(host)];
  /** @type {import("./chat.js").Shared} */
  const shared = { host, list, outbox, isOnline: false, hasEnded: false };
  /** @type {Set<Chat>} */
  const chats = new Set();
  /** The rooms whose members' presence the client may be subscribed to. @type {Set<string>} */
  const watched = new Set();

  /** Returns the views that have work to do. */
  const views = () => (shared.isOnline ? [list, ...[...chats].flatMap(({ isMember, views }) => (isMember ? views : []))] : []);
  /** Returns the chats that show a room. @param {string} room */
  const chatsOf = (room) => [...chats].filter((chat) => chat.room === room && chat.isMember && !chat.isClosed);

  /** @type {Parameters<Outbox["settle"]>[0]} */
  const areShown = (operation) =>
    chatsOf(operation.to.room).map(({ timeline }) => {
      if (!operation.type) return !!timeline.get(operation);
      const message = timeline.get(operation.target);
      return !message || !!reactionOf(message, operation.name)?.mine === operation.on;
    });

  /** Empties the chats of rooms that the user has lost, and fills those of rooms that it has got. */
  function followList() {
    for (const chat of chats) {
      if (chat.isClosed && (!chat.marker.isPending || chat.marker.error?.retry === false)) chats.delete(chat);
      if (chat.isMember === list.lacks(chat.room)) chat.reset(!chat.isMember);
    }
  }

  /** Ends the subscriptions to presence that no chat needs. The client would renew them on each connection. */
  function unwatch() {
    for (const room of watched) {
      if (chatsOf(room).length && !shared.hasEnded) continue;
      watched.delete(room);
      host.request({ type: "unsubscribe", room }, () => {});
    }
  }

  /** Keeps what is there, until there is a connection again. @param {RingpostError} [error] */
  function offline(error) {
    for (const view of views()) view.stop();
    for (const { typing } of chats) typing.expire(Infinity);
    shared.isOnline = false;
    shared.outage = error;
  }

  return {
    list,
    outbox,

    /** @type {() => import("../../live.d.ts").ListSnapshot} */
    snapshot: cached(
      () => [list.version, shared.outage, shared.hasEnded],
      () => {
        const [rooms, unread] = [list.all(), list.unread()];
        return { status: list.status(shared.hasEnded), unread, rooms, unavailable: list.unavailable, error: shared.outage ?? list.error };
      },
    ),

    /** Loads everything again, for a new connection. */
    online() {
      shared.isOnline = true;
      shared.outage = undefined;
      outbox.online();
      for (const view of views()) view.start();
    },

    offline,

    /** Keeps what is there for good. All snapshots fail, also those of chats that are opened later. @param {RingpostError} error */
    end(error) {
      if (shared.hasEnded) return;
      offline(error);
      outbox.end(error);
      shared.hasEnded = true;
    },

    /** Forgets all content, because it is another user's. */
    forget() {
      list.clear();
      outbox.forget();
      for (const chat of chats) chat.reset(true);
    },

    /** Handles a frame of the current connection, or a change of presence. @param {import("./view.js").Frame} frame */
    hear(frame) {
      const room = frame.stream ? roomOf(/** @type {any} */ (frame)) : frame.room;
      const isForAll = room === undefined && (isLoss(frame) || frame.type === "presence_change");
      if (!shared.isOnline || (room === undefined && !isForAll)) return;
      list.hear(frame);
      outbox.hear(frame);
      // The frames of a new membership do not continue those of the last one, and it may hide messages.
      const isNew = frame.type === "member" && frame.user === host.user();
      for (const chat of chats) {
        if (!chat.isMember || !(isForAll || chat.room === room)) continue;
        chat.typing.hear(frame);
        for (const view of chat.views) isNew ? view.start() : view.hear(frame);
      }
    },

    /** Returns when `tick` has to be called next. */
    deadline() {
      const timed = shared.isOnline ? [...views(), outbox, ...[...chats].map(({ typing }) => typing)] : [];
      return timed.reduce((first, one) => Math.min(first, one.deadline()), Infinity);
    },

    /** Does everything that is due. To be called after each input, and each reply. */
    tick() {
      followList();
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

    /** Opens a conversation. @param {string} room @param {import("../../live.d.ts").ChatOptions} [options] */
    open(room, options) {
      const chat = new Chat(shared, room, options);
      chats.add(chat);
      return chat;
    },
  };
}
