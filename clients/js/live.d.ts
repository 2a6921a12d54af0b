// The public types of `ringpost/live`. The type check compares the sources with them.

import type { Client, Conversation, Member, Position, RingpostError, StoredMessage } from "./index.js";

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
 * - `stale`: it may be old, because there is no connection, or it is loaded again
 * - `failed`: see `error`. The node refuses it, and the next connection tries again; or the client has ended, for good
 */
export type Status = "loading" | "live" | "stale" | "failed";

export interface ListSnapshot {
  readonly status: Status;
  /** Unread messages in all conversations. */
  readonly unread: number;
  /** All conversations, the newest last message first. */
  readonly rooms: readonly Conversation[];
  /** Rooms whose owners do not answer. They stay in `rooms` as they were last known. The list keeps asking. */
  readonly unavailable: readonly string[];
  /** Why there is no connection, or else why the last request has failed. Unless the status is `failed`, it is tried again. */
  readonly error?: RingpostError;
}

export interface ChatSnapshot {
  /** `absent`: the user is not a member. The snapshot is empty until it becomes one. */
  readonly status: Status | "absent";
  /** The room's entry in the list, with the user's rights and count. */
  readonly conversation?: Conversation;
  /** The latest messages as they are now, the oldest first. Between two loads, only one that changes is a new object. */
  readonly messages: readonly StoredMessage[];
  readonly hasOlder: boolean;
  readonly isLoadingOlder: boolean;
  /** The first 100 members, with their read positions. In larger rooms nodes do not report the reads of others. */
  readonly members: readonly Member[];
  readonly memberCount: number;
  /** Why there is no connection, or else why the last request has failed. Unless the status is `failed`, it is tried again. */
  readonly error?: RingpostError;
}

export interface ChatOptions {
  /** Number of messages at the start, and for each `loadOlder`. Default: 50. */
  pageSize?: number;
  /** With more messages than this, and those of `loadOlder`, a new one drops the oldest from the snapshot. Default: 1000. */
  messagesMax?: number;
}

/** The live messages and members of one conversation. */
export interface Chat extends Store<ChatSnapshot> {
  /** Adds a page of older messages, if `hasOlder`. */
  loadOlder: () => void;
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
export interface Conversations extends Store<ListSnapshot> {
  /** Begins to follow the messages of a conversation. */
  open: (room: string, options?: ChatOptions) => Chat;
  /** Stops following the list and its open conversations. The client stays connected. */
  close: () => void;
}

/** Begins to follow the conversations of the client's user. */
export declare function conversations(client: Client): Conversations;

/** Returns the members who have read a message, without its sender. */
export declare function readersOf(chat: Pick<ChatSnapshot, "members">, message: StoredMessage): string[];
