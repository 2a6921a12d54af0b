// An open conversation. Combines the timeline, member, presence and typing views with the outbox
// into a single snapshot.

import { hasReached } from "../position.js";
import { Presence, Typing } from "./activity.js";
import { keyOf, reactionOf, withReaction } from "./entries.js";
import { Readers, ReadMarker } from "./readers.js";
import { Timeline } from "./timeline.js";
import { cached } from "./view.js";

/** @typedef {import("../../index.d.ts").RingpostError} RingpostError */
/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("../../index.d.ts").MessageRef} MessageRef */
/**
 * State shared by all of a client's chats.
 * - `outage`: why the client is disconnected
 * - `hasEnded`: the client has closed and will not reconnect
 * @typedef {{
 *   host: import("./view.js").Host,
 *   list: import("./list.js").List,
 *   outbox: import("./outbox.js").Outbox,
 *   isOnline: boolean,
 *   outage?: RingpostError,
 *   hasEnded: boolean,
 * }} Shared
 */

export class Chat {
  /**
   * Set unless the room list shows that the user is not a member. The views only run while it is
   * set.
   */
  isMember;
  /** A closed chat is kept only until its read position has been accepted. */
  isClosed = false;
  #shared;
  /**
   * Preserves the identity of messages with unconfirmed reactions across snapshots.
   * @type {WeakMap<SentMessage, () => SentMessage>}
   */
  #reacted = new WeakMap();

  /**
   * @param {Shared} shared
   * @param {string} room
   * @param {import("../../live.d.ts").ChatOptions} [options]
   */
  constructor(shared, room, { pageSize = 50, messagesMax = 1000 } = {}) {
    const { host, list, outbox } = (this.#shared = shared);
    const timeline = (this.timeline = new Timeline(host, room, { pageSize, messagesMax }));
    const readers = (this.readers = new Readers(host, room));
    const marker = (this.marker = new ReadMarker(host, room));
    const presence = (this.presence = new Presence(host, room));
    const typing = (this.typing = new Typing(host, room));
    this.room = room;
    this.isMember = !list.isNonMember(room);
    const unsent = () =>
      timeline.hasNewer ? [] : outbox.to(room).filter((message) => !timeline.get(message));
    const messages = cached(
      () => [timeline.version, ...unsent(), ...outbox.reactionsIn(room)],
      () => [...this.#sent(), ...unsent()],
    );
    const online = cached(
      () => [presence.version],
      () => presence.all(),
    );
    const typingUsers = cached(
      () => [typing.version],
      () => typing.all(),
    );
    const writeError = () => outbox.discardErrorIn(room) ?? marker.error;
    /** @type {() => import("../../live.d.ts").ChatSnapshot} */
    this.snapshot = cached(
      () => [
        messages(),
        online(),
        typingUsers(),
        readers.version,
        writeError(),
        list.get(room),
        this.isMember,
        shared.outage,
        shared.hasEnded,
      ],
      () => {
        const status =
          this.isMember || shared.hasEnded ? timeline.status(shared.hasEnded) : "absent";
        return {
          status,
          conversation: list.get(room),
          messages: messages(),
          hasOlder: timeline.hasOlder,
          isLoadingOlder: timeline.wantsOlder && status !== "failed",
          hasNewer: timeline.hasNewer,
          isLoadingNewer: timeline.wantsNewer && status !== "failed",
          members: readers.members,
          memberCount: readers.count,
          online: online(),
          typing: typingUsers(),
          error: shared.outage ?? timeline.error ?? readers.error ?? writeError(),
        };
      },
    );
    for (const view of this.views) view.start();
  }

  get views() {
    return this.isClosed
      ? [this.marker]
      : [this.timeline, this.readers, this.marker, this.presence];
  }

  /**
   * Clears all content, and restarts the views if the user is a member.
   * @param {boolean} isMember
   */
  reset(isMember) {
    this.isMember = isMember;
    this.typing.expire(Infinity);
    if (!isMember) this.timeline.endJump(false);
    for (const view of this.views) {
      view.clear();
      view.error = undefined;
      if (isMember) view.start();
      else view.stop();
    }
  }

  /**
   * Shows a chat loaded from storage, unless the node has already responded.
   * @param {import("../../storage.d.ts").SavedChat} saved
   */
  restore(saved) {
    if (!this.isMember || this.timeline.isLoaded) return;
    this.timeline.restore(saved);
    this.readers.restore(saved);
  }

  /**
   * @param {unknown} body
   * @param {import("../../live.d.ts").ChatSendOptions} [options]
   */
  send(body, options) {
    const id = this.#shared.outbox.add(this.room, body, options);
    this.typing.sent();
    if (this.timeline.hasNewer) this.timeline.jumpTo(undefined, () => {});
    return id;
  }

  /**
   * @param {MessageRef} message
   * @param {string} name
   * @param {boolean} [on]
   */
  react(message, name, on) {
    const last = this.#reactionsTo(message)
      .filter((reaction) => reaction.name === name)
      .at(-1);
    on ??= !(last ? last.on : reactionOf(this.timeline.get(message), name)?.mine);
    return this.#shared.outbox.react(this.room, message, name, on);
  }

  /** Returns the room's messages, with the user's unconfirmed reactions applied. */
  #sent() {
    const targets = new Set(
      this.#shared.outbox.reactionsIn(this.room).map(({ target }) => keyOf(target)),
    );
    return this.timeline.all().map((message) => {
      if (!targets.size || !targets.has(keyOf(message))) return message;
      const reactions = () => this.#reactionsTo(message);
      const ids = () => reactions().map(({ id }) => id);
      const get =
        this.#reacted.get(message) ?? cached(ids, () => reactions().reduce(withReaction, message));
      this.#reacted.set(message, get);
      return get();
    });
  }

  /** @param {MessageRef} message */
  #reactionsTo(message) {
    return this.#shared.outbox
      .reactionsIn(this.room)
      .filter(({ target }) => keyOf(target) === keyOf(message));
  }

  /**
   * @param {import("../../index.d.ts").MessageRef | undefined} message
   * @param {(isShown: boolean) => void} done
   */
  jumpTo(message, done) {
    if (this.isClosed || !this.isMember) done(false);
    else this.timeline.jumpTo(message, done);
  }

  /** @param {boolean} isTyping */
  setTyping(isTyping) {
    // A signal sent while offline could be delivered late, on the next connection.
    if (this.#shared.isOnline && this.isMember && !this.isClosed) this.typing.signal(isTyping);
  }

  /** @param {import("../../index.d.ts").Position} [upTo] */
  markRead(upTo) {
    const { timeline } = this;
    const { list } = this.#shared;
    const row = list.get(this.room);
    const last = timeline.all().at(-1);
    if (timeline.hasNewer) upTo ??= last;
    const isRead = upTo
      ? hasReached(row?.read, upTo)
      : row && !row.unread && (!last || hasReached(row.read, last));
    // Unlike the last message's position, `top` also covers the end of a streamed message and any
    // messages that are no longer stored.
    const position = upTo ?? timeline.top;
    if (!position || (isRead && this.#isReader(position))) return;
    this.marker.mark(position);
    // A read that does not advance the position triggers no event, so an incorrect unread count
    // would otherwise persist.
    list.verifyRoom(this.room);
  }

  /**
   * Returns whether the user is known to have marked the others' messages up to a position as read.
   * The room list cannot tell, because a new member has nothing unread, yet has read nothing.
   * @param {import("../../index.d.ts").Position} position
   */
  #isReader({ offset }) {
    if (!this.readers.isLive) return false;
    const me = this.#shared.host.user();
    const read = this.readers.members.find(({ user }) => user === me)?.read.offset ?? 0;
    return this.timeline
      .all()
      .every((it) => it.from === me || it.offset <= read || it.offset > offset);
  }

  close() {
    this.setTyping(false);
    this.timeline.endJump(false);
    this.isClosed = true;
  }
}
