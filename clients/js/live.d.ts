// Public types of `ringpost/live`. The sources are type-checked against this file.

import type {
  Client,
  Conversation,
  Member,
  MessageRef,
  Position,
  Reaction,
  Receipt,
  RingpostError,
  StoredMessage,
} from "./index.js";
import type { Storage } from "./storage.js";

/**
 * An observable value. Works directly as a Svelte store, and with React's
 * `useSyncExternalStore(store.subscribe, store.snapshot)`. Its functions do not depend on `this`.
 */
export interface Store<Snapshot> {
  /**
   * Returns the current value. Snapshots are immutable, and keep their identity until something
   * changes.
   */
  snapshot: () => Snapshot;
  /** Calls the listener immediately and after each change. Returns a function that unsubscribes. */
  subscribe: (listener: (snapshot: Snapshot) => void) => () => void;
}

/**
 * - `loading`: there is nothing to show yet.
 * - `live`: the snapshot is in sync with the cluster.
 * - `stale`: the snapshot may be out of date, because the client is disconnected, the data came
 *   from storage, or it is still loading.
 * - `failed`: see `error`. Either the node rejected the request, which is retried on the next
 *   connection, or the client has closed permanently.
 */
export type Status = "loading" | "live" | "stale" | "failed";

/** A message that is stored in the room. */
export interface SentMessage<Body = any> extends StoredMessage<Body> {
  /** Reactions by name. `mine` is set if the current user added the reaction. */
  reactions?: Record<string, Reaction & { mine: boolean }>;
}

/**
 * An outgoing message that is not in the room yet. Once it is, a `SentMessage` with the same
 * `keyOf` replaces it.
 */
export interface UnsentMessage<Body = any> {
  /**
   * - `pending`: in flight, or waiting for a connection.
   * - `failed`: see `error`. The message remains until it is retried or discarded.
   */
  state: "pending" | "failed";
  /** Empty before the first connection, unless there is a storage or a provider with `user`. */
  from: string;
  id: string;
  to: { room: string };
  body: Body;
  /** When the message was written, according to this device's clock. */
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
  /**
   * Total unread count, suitable for an app badge. Each room contributes its `unread`, its
   * `mentions` or nothing, depending on its `prefs.alerts`.
   */
  readonly unread: number;
  /**
   * The conversations, newest first by last message (or by `added_ts` if there is none). They load
   * page by page, and the list is complete once the status is `live`.
   */
  readonly rooms: readonly Conversation<Body>[];
  /**
   * Rooms whose owner nodes are not responding. They remain in `rooms` with their last known state
   * while the list retries.
   */
  readonly unavailable: readonly string[];
  /**
   * The connection error if disconnected, otherwise the last request error. The request is retried
   * unless the status is `failed`.
   */
  readonly error?: RingpostError;
}

export interface ChatSnapshot<Body = any> {
  /**
   * `absent` means that the user is not a member. Until they are added, the snapshot contains only
   * unsent messages.
   */
  readonly status: Status | "absent";
  /**
   * The room's entry in the room list: its data, and the user's permissions, unread counts and
   * preferences.
   */
  readonly conversation?: Conversation<Body>;
  /**
   * The messages with all changes applied, oldest first, followed by the user's unsent messages
   * (unless `hasNewer`). Between reloads, a message keeps its object identity unless it changes.
   */
  readonly messages: readonly ChatMessage<Body>[];
  readonly hasOlder: boolean;
  readonly isLoadingOlder: boolean;
  /**
   * Set when `jumpTo` has moved away from the latest message. New messages are not added meanwhile.
   */
  readonly hasNewer: boolean;
  readonly isLoadingNewer: boolean;
  /**
   * The first 100 members, with their data and read positions. In larger rooms, nodes do not report
   * other members' reads.
   */
  readonly members: readonly Member[];
  readonly memberCount: number;
  /**
   * The members who are online, sorted. Empty while disconnected, in rooms with more than 100
   * members, and if an access rule hides presence.
   */
  readonly online: readonly string[];
  /** The other users who are typing, in the order they started. */
  readonly typing: readonly string[];
  /**
   * The connection error if disconnected, otherwise the last request error. The request is retried
   * unless the status is `failed`.
   */
  readonly error?: RingpostError;
}

export interface ChatOptions {
  /**
   * Number of messages to load initially and on each `loadOlder` or `loadNewer`. Capped at 1000.
   * Default: 50.
   */
  pageSize?: number;
  /**
   * Maximum number of messages in the snapshot, not counting those added by `loadOlder`. Beyond
   * this, each new message evicts the oldest. Default: 1000.
   */
  messagesMax?: number;
}

export interface ChatSendOptions {
  /** A unique ID of 1-64 bytes. Default: 128 random bits. */
  id?: string;
  /** Up to 50 users to mention. */
  mentions?: string[];
  /**
   * Never count the message as unread, show it as the conversation's `last` message, or trigger a
   * push notification.
   */
  silent?: boolean;
}

/**
 * A live view of one conversation's messages and members. To edit, delete or cancel a message, use
 * the client directly.
 */
export interface Chat<Body = any> extends Store<ChatSnapshot<Body>> {
  /**
   * Queues a message, shows it immediately as `pending`, and returns its ID. Also jumps back to the
   * latest messages.
   *
   * The message is sent after the user's earlier messages to this room. It is retried until it is
   * accepted or permanently rejected, even if this chat is closed.
   * @throws {RingpostError} `bad_request` if the body is not JSON, `id_in_use`, or `queue_full` if
   *   256 messages are unsent
   */
  send: (body: Body, options?: ChatSendOptions) => string;
  /** Requeues a `failed` message behind any pending ones. */
  retry: (id: string) => void;
  /**
   * Discards an unsent message in all tabs. It is never sent again, and is deleted from the room if
   * a node has already received it. If the node rejects the delete, the snapshot's `error` is set
   * until the user sends another message. Do not reuse the ID.
   * @throws {RingpostError} `queue_full` if 1,024 discards are unconfirmed; the message is kept
   */
  discard: (id: string) => void;
  /**
   * Adds or removes one of the user's reactions, toggling it if `on` is omitted. The snapshot
   * updates optimistically, and rolls back if a node rejects the change. If the client closes
   * first, the promise rejects with `definite: false`, and the user's next client sends the
   * reaction.
   */
  react: (message: MessageRef, name: string, on?: boolean) => Promise<Receipt>;
  /**
   * Reports whether the user is typing. Safe to call on every keystroke, because it is throttled to
   * one signal every 3 s. Other users see the indicator for 6 s, or until the user sends a message
   * or this is called with `false`.
   */
  setTyping: (isTyping: boolean) => void;
  /** Loads a page of older messages, if `hasOlder` is set. */
  loadOlder: () => void;
  /** Loads a page of newer messages, if `hasNewer` is set. */
  loadNewer: () => void;
  /**
   * Jumps to the page around `message`, or to the latest messages if it is omitted.
   *
   * Resolves to `true` once the snapshot contains them. Resolves to `false` if the message is not
   * found, the request is rejected, or another jump or `close` comes first. A malformed `message`
   * does not put the chat in the `failed` state.
   */
  jumpTo: (message?: MessageRef) => Promise<boolean>;
  /**
   * Advances the user's read position to `upTo`. By default, marks everything that the chat has
   * loaded as read, along with messages that are no longer stored. Cheap enough to call on every
   * snapshot.
   *
   * A streamed message counts from where it ends, so passing its own position does not mark it as
   * read. Pass a later position, or none.
   */
  markRead: (upTo?: Position) => void;
  /** Stops following the conversation. */
  close: () => void;
}

/** A live list of the user's conversations. */
export interface Conversations<Body = any> extends Store<ListSnapshot<Body>> {
  /** Opens a live view of a conversation. The same room can be opened more than once. */
  open: (room: string, options?: ChatOptions) => Chat<Body>;
  /**
   * Closes the list and its open chats. Pending read positions are sent, unsent messages stay in
   * the outbox, and the client stays connected.
   */
  close: () => void;
}

export interface ConversationsOptions {
  /** Persists unsent messages and cached lists across page reloads. See `ringpost/storage`. */
  storage?: Storage;
}

/**
 * Creates a live list of the user's conversations. To change the user's preferences for a
 * conversation, use `client.prefs`.
 */
export declare function conversations<Body = any>(
  client: Client<Body>,
  options?: ConversationsOptions,
): Conversations<Body>;

/** Returns the members who have marked a message as read, excluding its sender. */
export declare function readersOf(
  chat: Pick<ChatSnapshot, "members">,
  message: { from: string; offset?: number; ts?: number },
): string[];

/**
 * Returns a key that identifies a message within its room and does not change when the message is
 * sent. Use it as the row key when rendering.
 */
export declare function keyOf(message: MessageRef): string;
