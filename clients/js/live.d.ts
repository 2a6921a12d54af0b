// The public types of `ringpost/live`. The type check compares the sources with them.

import type { Client, Conversation, Member, MessageRef, Position, Reaction, Receipt, RingpostError, StoredMessage } from "./index.js";
import type { Storage } from "./storage.js";

/**
 * A value that changes. It is a Svelte store as it is, and fits React's
 * `useSyncExternalStore(store.subscribe, store.snapshot)`. Its functions need no `this`.
 */
export interface Store<Snapshot> {
  /** Returns the current value. It is never modified, and is the same object until something changes. */
  snapshot: () => Snapshot;
  /** Calls the listener at once, and after each change. Returns a function that removes it. */
  subscribe: (listener: (snapshot: Snapshot) => void) => () => void;
}

/**
 * - `loading`: there is nothing to show yet
 * - `live`: the snapshot follows the cluster
 * - `stale`: it may be old, because there is no connection, it is from the storage, or it is still being loaded
 * - `failed`: see `error`. The node refuses it, and the next connection tries again; or the client has ended, for good
 */
export type Status = "loading" | "live" | "stale" | "failed";

/** A message that the room has. */
export interface SentMessage<Body = any> extends StoredMessage<Body> {
  /** By name. `mine`: the user is one of those who have reacted so. */
  reactions?: Record<string, Reaction & { mine: boolean }>;
}

/** A message of the user that the room does not have yet. A `SentMessage` with the same `keyOf` replaces it. */
export interface UnsentMessage<Body = any> {
  /** `pending`: it is on its way, or waits for a connection. `failed`: see `error`; it stays until `retry` or `discard`. */
  state: "pending" | "failed";
  /** Empty before the first connection, unless there is a storage or a provider with `user`. */
  from: string;
  id: string;
  to: { room: string };
  body: Body;
  /** When it was written, by the clock of this device. */
  ts: number;
  mentions?: string[];
  silent?: boolean;
  error?: RingpostError;
  epoch?: undefined;
  offset?: undefined;
  reactions?: undefined;
}

export type ChatMessage<Body = any> = SentMessage<Body> | UnsentMessage<Body>;

export interface ListSnapshot<Body = any> {
  readonly status: Status;
  /** The number for the badge of the application. Each room adds its `unread`, its `mentions` or nothing, as its `prefs.alerts` says. */
  readonly unread: number;
  /**
   * The conversations, newest first by their last message, or by `added_ts` without one. They
   * arrive page by page, and are complete once the status is `live`.
   */
  readonly rooms: readonly Conversation<Body>[];
  /** Rooms whose owners do not answer. They stay in `rooms` as they were last known. The list keeps asking. */
  readonly unavailable: readonly string[];
  /** Why there is no connection, or else why the last request has failed. Unless the status is `failed`, it is tried again. */
  readonly error?: RingpostError;
}

export interface ChatSnapshot<Body = any> {
  /** `absent`: the user is not a member. The snapshot has only unsent messages until it becomes one. */
  readonly status: Status | "absent";
  /** The room's entry in the list, with its data and the user's rights, counts and settings. */
  readonly conversation?: Conversation<Body>;
  /**
   * The messages as they are now, the oldest first, and behind them the user's unsent ones (unless `hasNewer`). Between two
   * loads, only one that changes is a new object.
   */
  readonly messages: readonly ChatMessage<Body>[];
  readonly hasOlder: boolean;
  readonly isLoadingOlder: boolean;
  /** After `jumpTo`: `messages` ends before the latest message, and new ones are not added. */
  readonly hasNewer: boolean;
  readonly isLoadingNewer: boolean;
  /** The first 100 members, with their data and read positions. In larger rooms nodes do not report the reads of others. */
  readonly members: readonly Member[];
  readonly memberCount: number;
  /** The members who are connected, sorted. Empty without a connection, above 100 members, and where a rule hides presence. */
  readonly online: readonly string[];
  /** The other users who are typing, in the order in which they have begun. */
  readonly typing: readonly string[];
  /** Why there is no connection, or else why the last request has failed. Unless the status is `failed`, it is tried again. */
  readonly error?: RingpostError;
}

export interface ChatOptions {
  /** Number of messages at the start, and for each `loadOlder` and `loadNewer`. Default: 50. More than 1000 counts as 1000. */
  pageSize?: number;
  /** With more messages than this, and those of `loadOlder`, a new one drops the oldest from the snapshot. Default: 1000. */
  messagesMax?: number;
}

export interface ChatSendOptions {
  /** A unique id of 1 to 64 bytes. Default: 128 random bits. */
  id?: string;
  /** Up to 50 users. */
  mentions?: string[];
  /** The message is never unread, never the `last` of its conversation, and causes no push. */
  silent?: boolean;
}

/** The live messages and members of one conversation. To edit, delete or stop a message, use the client. */
export interface Chat<Body = any> extends Store<ChatSnapshot<Body>> {
  /**
   * Shows a message at once as `pending`, and returns its id. It is sent behind the user's earlier ones to this room, and
   * repeated until it is accepted or refused for good, also after `close` of this chat. Goes back to the latest messages.
   * @throws {RingpostError} `bad_request` if the body is not JSON, `id_in_use`, or `queue_full` if 256 messages are unsent
   */
  send: (body: Body, options?: ChatSendOptions) => string;
  /** Sends a `failed` message again, behind those that are pending. */
  retry: (id: string) => void;
  /**
   * Removes an unsent message in all tabs. It is never sent again, and if a node has already
   * received it, it is deleted from the room. If the node rejects that, the snapshot has the `error`
   * until the user's next message. Do not reuse the id.
   * @throws {RingpostError} `queue_full` if 1,024 discards are unconfirmed; the message then stays
   */
  discard: (id: string) => void;
  /**
   * Adds or removes a reaction of the user. Without `on` it does the opposite of the reaction's
   * `mine`. The snapshot shows the change immediately, and rolls it back if a node rejects it. If
   * the client ends first, the promise rejects with `definite: false`, and the next one sends it.
   */
  react: (message: MessageRef, name: string, on?: boolean) => Promise<Receipt>;
  /**
   * Tells the others whether the user is typing. Call it for each input: it sends at most one signal in 3 s. They see it for
   * 6 s, or until `false` or the user's next message.
   */
  setTyping: (isTyping: boolean) => void;
  /** Adds a page of older messages, if `hasOlder`. */
  loadOlder: () => void;
  /** Adds a page of newer messages, if `hasNewer`. */
  loadNewer: () => void;
  /**
   * Shows the messages around this one, or without one, the latest. Resolves with `true` when the snapshot has them. With `false`:
   * the message is not found, the request was refused, or another jump or `close` came first. A malformed message does not make the chat fail.
   */
  jumpTo: (message?: MessageRef) => Promise<boolean>;
  /**
   * Moves the user's read position to a message. Without one, everything that the chat has loaded is read, and so are the
   * messages that are no longer stored. An answer that has grown is read only by a later position than its own, or without
   * one. It is cheap to call for each snapshot.
   */
  markRead: (upTo?: Position) => void;
  /** Stops following the conversation. */
  close: () => void;
}

/** The live list of a user's conversations. */
export interface Conversations<Body = any> extends Store<ListSnapshot<Body>> {
  /** Begins to follow the messages of a conversation. A room may be open several times. */
  open: (room: string, options?: ChatOptions) => Chat<Body>;
  /** Stops following the list and its open conversations. Unsent messages stay in the outbox. The client stays connected. */
  close: () => void;
}

export interface ConversationsOptions {
  /** Keeps the unsent messages and the last lists over a reload: see `ringpost/storage`. */
  storage?: Storage;
}

/** Begins to follow the conversations of the client's user. To change the user's settings in one, use `client.prefs`. */
export declare function conversations<Body = any>(client: Client<Body>, options?: ConversationsOptions): Conversations<Body>;

/** Returns the members who have read a message, without its sender. */
export declare function readersOf(chat: Pick<ChatSnapshot, "members">, message: { from: string; offset?: number }): string[];

/** Returns what identifies a message in its room, before and after it is sent: a key for the rows of a list. */
export declare function keyOf(message: MessageRef): string;
