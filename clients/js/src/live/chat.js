// One open conversation: its views, and the snapshot that they make together.

import { isReached } from "../position.js";
import { Presence, Typing } from "./activity.js";
import { keyOf, reactionOf, withReaction } from "./entries.js";
import { Marker, Readers } from "./readers.js";
import { Timeline } from "./timeline.js";
import { cached } from "./view.js";

/** @typedef {import("../../index.d.ts").RingpostError} RingpostError */
/** @typedef {import("../../live.d.ts").SentMessage} SentMessage */
/** @typedef {import("../../index.d.ts").MessageRef} MessageRef */
/**
 * What all chats of a client share.
 * - `outage`: why there is no connection
 * - `hasEnded`: no connection will follow
 * @typedef {{
 *   host: import("./view.js").Host, list: import("./list.js").List, outbox: import("./outbox.js").Outbox,
 *   isOnline: boolean, outage?: RingpostError, hasEnded: boolean,
 * }} Shared
 */

export class Chat {
  /** Its views run, because the list does not rule the membership out. */
  isMember;
  /** It stays only until its read position is accepted. */
  isClosed = false;
  #shared;
  /**
   * Keeps a message with unconfirmed reactions the same object between snapshots.
   * @type {WeakMap<SentMessage, () => SentMessage>}
   */
  #reacted = new WeakMap();

  /** @param {Shared} shared @param {string} room @param {import("../../live.d.ts").ChatOptions} [options] */
  constructor(shared, room, { pageSize = 50, messagesMax = 1000 } = {}) {
    const { host, list, outbox } = (this.#shared = shared);
    const timeline = (this.timeline = new Timeline(host, room, { pageSize, messagesMax }));
    const readers = (this.readers = new Readers(host, room));
    const marker = (this.marker = new Marker(host, room));
    const presence = (this.presence = new Presence(host, room));
    const typing = (this.typing = new Typing(host, room));
    this.room = room;
    this.isMember = !list.lacks(room);
    const unsent = () => (timeline.hasNewer ? [] : outbox.to(room).filter((message) => !timeline.get(message)));
    const messages = cached(
      () => [timeline.version, ...unsent(), ...outbox.reactionsIn(room)],
      () => [...this.#sent(), ...unsent()],
    );
    const online = cached(() => [presence.version], () => presence.all());
    const typists = cached(() => [typing.version], () => typing.all());
    const writeError = () => outbox.discardErrorIn(room) ?? marker.error;
    /** @type {() => import("../../live.d.ts").ChatSnapshot} */
    this.snapshot = cached(
      () => [messages(), online(), typists(), readers.version, writeError(), list.get(room), this.isMember, shared.outage, shared.hasEnded],
      () => {
        const status = this.isMember || shared.hasEnded ? timeline.status(shared.hasEnded) : "absent";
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
          typing: typists(),
          error: shared.outage ?? timeline.error ?? readers.error ?? writeError(),
        };
      },
    );
    for (const view of this.views) view.start();
  }

  get views() {
    return this.isClosed ? [this.marker] : [this.timeline, this.readers, this.marker, this.presence];
  }

  /** Forgets all content. The views start again if the user is a member. @param {boolean} isMember */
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

  /** Shows what an earlier page has saved, unless the node has answered first. @param {import("../../storage.d.ts").SavedChat} saved */
  restore(saved) {
    if (!this.isMember || this.timeline.isLoaded) return;
    this.timeline.restore(saved);
    this.readers.restore(saved);
  }

  /** @param {unknown} body @param {import("../../live.d.ts").ChatSendOptions} [options] */
  send(body, options) {
    const id = this.#shared.outbox.add(this.room, body, options);
    this.typing.sent();
    if (this.timeline.hasNewer) this.timeline.jumpTo(undefined, () => {});
    return id;
  }

  /** @param {MessageRef} message @param {string} name @param {boolean} [on] */
  react(message, name, on) {
    const last = this.#reactionsTo(message).filter((reaction) => reaction.name === name).at(-1);
    on ??= !(last ? last.on : reactionOf(this.timeline.get(message), name)?.mine);
    return this.#shared.outbox.react(this.room, message, name, on);
  }

  /** Returns the room's messages, with the user's unconfirmed reactions applied. */
  #sent() {
    const targets = new Set(this.#shared.outbox.reactionsIn(this.room).map(({ target }) => keyOf(target)));
    return this.timeline.all().map((message) => {
      if (!targets.size || !targets.has(keyOf(message))) return message;
      const reactions = () => this.#reactionsTo(message);
      const ids = () => reactions().map(({ id }) => id);
      const get = this.#reacted.get(message) ?? cached(ids, () => reactions().reduce(withReaction, message));
      this.#reacted.set(message, get);
      return get();
    });
  }

  /** @param {MessageRef} message */
  #reactionsTo(message) {
    return this.#shared.outbox.reactionsIn(this.room).filter(({ target }) => keyOf(target) === keyOf(message));
  }

  /** @param {import("../../index.d.ts").MessageRef | undefined} message @param {(isShown: boolean) => void} done */
  jumpTo(message, done) {
    if (this.isClosed || !this.isMember) done(false);
    else this.timeline.jumpTo(message, done);
  }

  /** @param {boolean} isTyping */
  setTyping(isTyping) {
    // The client would keep the signal for the next connection.
    if (this.#shared.isOnline && this.isMember && !this.isClosed) this.typing.signal(isTyping);
  }

  /** @param {import("../../index.d.ts").Position} [upTo] */
  markRead(upTo) {
    const { timeline } = this;
    const { list } = this.#shared;
    const [row, last] = [list.get(this.room), timeline.all().at(-1)];
    if (timeline.hasNewer) upTo ??= last;
    const isRead = upTo ? isReached(row?.read, upTo) : row && !row.unread && (!last || isReached(row.read, last));
    // The top also covers the end of an answer, and the messages that are no longer stored.
    const position = upTo ?? timeline.top;
    if (isRead || !position) return;
    this.marker.mark(position);
    // A read that moves nothing causes no event, so a count that was wrong would stay.
    list.verifyRoom(this.room);
  }

  close() {
    this.setTyping(false);
    this.timeline.endJump(false);
    this.isClosed = true;
  }
}
