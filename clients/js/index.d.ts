// Public types of the client. The sources are type-checked against this file.

/** A position in a stream, immediately after the entry at `offset`. */
export interface Position {
  epoch: string;
  offset: number;
}

/** The recipient of a message. By default, nodes do not allow clients to send to `"everyone"`. */
export type Recipient = { user: string } | { room: string } | "everyone";

/** Identifies a message within its stream. */
export interface MessageRef {
  from: string;
  id: string;
}

/** The users who added a given reaction to a message. */
export interface Reaction {
  count: number;
  /**
   * The first 20 users who reacted. History pages also include the requesting user if they reacted,
   * but a live `changed` event may not.
   */
  users: string[];
}

/** Application-defined data attached to a room, a member or a member's preferences. */
export type Data = Record<string, any>;

/** A received message. `from` and `id` together identify it across the cluster. */
export interface Message<Body = any> {
  /** The stream that the message belongs to: `inbox`, `room:NAME` or `everyone`. */
  stream: string;
  from: string;
  /** The ID assigned by the sender. */
  id: string;
  to: Recipient;
  /** `null` if the message is deleted. */
  body: Body | null;
  /** When the cluster accepted the message, in milliseconds since the Unix epoch. */
  ts: number;
  /** Tags set by a backend, if any. */
  tags?: Record<string, string>;
  /**
   * Together with `offset`, the position in the stream. Absent on transient messages (`qos: 0`).
   */
  epoch?: string;
  offset?: number;
  /**
   * Absent if the message is complete and unchanged. Otherwise:
   * - `open`: the message is still being appended to.
   * - `cancelled`: it was stopped before completion.
   * - `timed_out`: the sender stopped appending without completing it.
   * - `edited`: its body was replaced.
   * - `deleted`: its body is now `null`.
   */
  state?: "open" | "cancelled" | "timed_out" | "edited" | "deleted";
  /** The users mentioned in the message. Absent if there are none. */
  mentions?: string[];
  /**
   * Set if the message never counts as unread, never becomes a conversation's `last` message, and
   * triggers no push notification.
   */
  silent?: boolean;
  /** Reactions by name. Absent if there are none. */
  reactions?: Record<string, Reaction>;
  /** Set on a conversation's `last` message if its body was truncated to a 512-byte preview. */
  truncated?: boolean;
}

/** A stored message, which always has a position. */
export type StoredMessage<Body = any> = Message<Body> & Position;

/** A message was changed. The position is that of the change, not of the message. */
export interface Changed<Body = any> extends Position {
  stream: string;
  /** The complete updated message, with its original position. */
  message: StoredMessage<Body>;
}

/**
 * Content was appended to an open message. A node may coalesce any run of appends into a single
 * `changed` event, and always reports the final append as `changed`.
 */
export interface Appended extends Position {
  stream: string;
  /** The sender of the affected message. `target` is the message's ID. */
  from: string;
  target: string;
  /** Parts to add to an array body. */
  parts?: Part[];
  /** Text to append to a string body, or to the `text` of an array body's last part. */
  text?: string;
}

/**
 * A user added or removed a reaction. Reactions missed while disconnected arrive as a `changed`
 * event instead.
 */
export interface Reacted extends Position {
  stream: string;
  /** The sender of the affected message. `target` is the message's ID. */
  author: string;
  target: string;
  /** The user who reacted. */
  from: string;
  name: string;
  on: boolean;
  /** The updated number of users with this reaction. */
  count: number;
}

/** An element of an array body, such as a tool call. Ringpost interprets only its `text` field. */
export type Part = Record<string, any>;

/** A member's permissions: read-only or read-write. */
export type Permissions = "r" | "rw";

/**
 * Which of a room's unread messages count toward the user's total and trigger push notifications.
 */
export type Alerts = "all" | "mentions" | "none";

/** A member's preferences for a room. They are not visible to other users. */
export interface Prefs {
  alerts: Alerts;
  data: Data;
}

/** A room that the user is a member of. */
export interface Conversation<Body = any> {
  room: string;
  permissions: Permissions;
  /**
   * Number of messages from other users after the read position. An open message counts from the
   * position where it ends.
   */
  unread: number;
  /** Number of unread messages that mention the user. */
  mentions: number;
  read: Position;
  /** Room data set by the backend, such as a title. */
  data: Data;
  prefs: Prefs;
  /** When the user became a member, in milliseconds since the Unix epoch. */
  added_ts: number;
  /** A preview of the last non-silent message. Absent if none is visible to the user. */
  last?: StoredMessage<Body>;
}

/**
 * A page of the user's conversations, most recently active first. Pass `next` as `after` to fetch
 * the next page.
 */
export interface RoomList<Body = any> {
  /** Total unread count across all rooms, not just this page, subject to each room's `alerts`. */
  unread: number;
  /**
   * `top` is the position at which the counts were computed. The current connection delivers all
   * messages after `start`.
   */
  rooms: (Conversation<Body> & { top: Position; start?: Position })[];
  /** Rooms whose owner node did not respond. */
  unavailable?: string[];
  /** Set if rooms may be missing because the cluster's archive is unavailable. */
  partial?: boolean;
  next?: string;
}

export interface Member {
  user: string;
  permissions: Permissions;
  /** The position up to which the member has marked messages as read. */
  read: Position;
  /** The member cannot see, and so has not read, the messages whose `ts` is at most this. */
  hidden_through_ts?: number;
  /** Member data set by the backend, such as a display name. */
  data: Data;
}

/** A page of a room's members. Pass `next` as `after` to fetch the next page. */
export interface MemberList {
  count: number;
  members: Member[];
  next?: string;
}

/**
 * Why the client is requesting a token:
 * - `connect`: it is opening a connection.
 * - `rejected`: a node rejected the previous token.
 * - `expiring`: the current token is about to expire.
 */
export type TokenReason = "connect" | "rejected" | "expiring";

export interface Options {
  /**
   * One or more node URLs, tried in order: `ws://host:port`, `wss://host`, `host:port`, or `/` in a
   * browser.
   */
  url: string | string[];
  /** The user ID, for nodes running with `--insecure-users`. */
  user?: string;
  /**
   * A token, or a function that returns one. The function is called for each connection and shortly
   * before the token expires. It should throw if no token is available.
   */
  token?: string | ((context: { reason: TokenReason }) => string | Promise<string>);
  /**
   * Connect without `user` or `token`, either by cookie (`--login-headers`) or anonymously
   * (`--anonymous`).
   *
   * However it authenticates, a non-anonymous client closes with `unauthorized` if a reconnect logs
   * it in as a different user.
   */
  tokenless?: boolean;
  /** A WebSocket implementation to use instead of the platform's, such as the `ws` package. */
  WebSocket?: new (url: string, protocols?: string[]) => any;
  /** A custom `fetch` implementation for requests to `/locate`. */
  fetch?: typeof fetch;
  /** The inbox position to resume from. Default: the first unacknowledged message. */
  resume?: Position;
  /**
   * Set to `false` to stay on the first node reached, for clusters behind a single address. The
   * client still calls `/locate` to find out whether it would be rejected. Default: true.
   */
  followRedirects?: boolean;
  /**
   * Automatically acknowledge consumed messages, in batches of up to 100 ms or 64 messages.
   * Default: true.
   */
  autoAck?: boolean;
  /**
   * After a reconnect, deliver what was missed in the user's conversations. This costs a `rooms`
   * request per connection. Live lists do not need it. Default: true.
   */
  catchUp?: boolean;
  /** Maximum number of pending requests. Further requests fail with `queue_full`. Default: 512. */
  outstandingMax?: number;
  /**
   * Maximum number of received messages buffered for the application. When the buffer is full, the
   * client skips further messages. It fetches stored messages again once the buffer is half empty,
   * but transient messages are lost. Default: 1024.
   */
  bufferMax?: number;
  /**
   * Number of message IDs remembered for deduplication, for the inbox and for each room. Default:
   * 8192.
   */
  seenMax?: number;
  /** Timeout from the start of a connection attempt until the node's `welcome`. Default: 15000. */
  connectTimeoutMs?: number;
  /** How long `close` waits for pending receipts. Default: 5000. */
  closeTimeoutMs?: number;
  /** Minimum delay before reconnecting. Default: 20. */
  backoffMinMs?: number;
  /**
   * Maximum delay before the first reconnect. Each delay is random, and the maximum doubles with
   * each attempt. Default: 1000.
   */
  backoffFirstMs?: number;
  /** Upper limit on the reconnect delay. Default: 30000. */
  backoffMaxMs?: number;
  /**
   * How long the node may be silent before the client pings it. Default: the node's ping interval,
   * or 25000.
   */
  pingAfterMs?: number;
  /**
   * How long to wait for a pong. Extended during large transfers, to allow for slow links. Default:
   * 10000.
   */
  pongWithinMs?: number;
}

export interface SendOptions {
  /**
   * - `1` (default): store the message, and retry it after a reconnect.
   * - `0`: deliver it at most once, and only to connected users.
   */
  qos?: 0 | 1;
  /** A unique ID of 1-64 bytes. Default: 128 random bits. */
  id?: string;
  /**
   * Set to `false` to make a single, immediate attempt, for callers that keep their own queue. The
   * request then fails immediately if the client is disconnected or the node is overloaded.
   * Default: true.
   */
  retry?: boolean;
  /** Request a `delivered` event when the recipient acknowledges the message. */
  notify?: boolean;
  /** Set to `false` to avoid receiving your own message when this client is in the room. */
  echo?: boolean;
  /** Leave the message open for `append`. The body must be a string or an array of parts. */
  open?: boolean;
  /** How long an open message may go without an append, in seconds (1-3,600). Default: 60. */
  timeoutS?: number;
  /** Up to 50 users to mention. The message counts toward their `mentions` until they read it. */
  mentions?: string[];
  /**
   * Store and deliver the message, but never count it as unread, show it as a conversation's `last`
   * message, or trigger a push notification.
   */
  silent?: boolean;
}

export interface ChangeOptions {
  /** A unique ID for the change, of 1-64 bytes. Default: 128 random bits. */
  id?: string;
  /** See `SendOptions.retry`. */
  retry?: boolean;
}

export interface ReactOptions extends ChangeOptions {
  /** The sender of the target message. Default: the current user. */
  author?: string;
  /** Set to `false` to remove the reaction. */
  on?: boolean;
  /**
   * For applications that do their own retries: the `Date.now()` of the first attempt with this
   * `id`. Once nodes can no longer deduplicate it, the request fails with `unknown` without being
   * sent.
   */
  firstSentAt?: number;
}

/** Confirms that a message or change succeeded. */
export interface Receipt {
  id: string;
  /**
   * `accepted`: the message was stored. `sent`: a transient message (`qos: 0`) reached a session.
   */
  status: "accepted" | "sent";
  /** Number of nodes that stored the message. */
  replicas?: number;
  /** The cluster had already accepted the message in an earlier attempt. */
  duplicate?: boolean;
}

/**
 * The room's position at the time of the join. All later messages will be delivered.
 *
 * The position is `0:0` if the room was unavailable. Do not resume from it, because that replays
 * the room's entire history.
 */
export interface Joined extends Position {
  /** Present if the join resumed from a position. `false` if messages since then were lost. */
  recovered?: boolean;
}

/** A page of stored messages. */
export interface History<Entry = StoredMessage> extends Position {
  /**
   * The current version of each message. With `changes`, also a `changed` entry for each message
   * that changed after `since`.
   */
  messages: Entry[];
  /** The page reflects all changes up to this position. */
  top: Position;
  /**
   * `false` if messages after `since` were lost, or if `before` is unknown, in which case the page
   * contains the latest messages.
   */
  recovered?: boolean;
  /** Whether there are older messages or, when paging with `since`, newer ones. */
  more: boolean;
  /**
   * With `around`, whether there are newer messages. To fetch them, pass the page's last message as
   * `around`.
   */
  newer?: boolean;
  /**
   * Set on a conversation's oldest page if earlier messages were dropped. Never set if the cluster
   * has an archive.
   */
  truncated?: boolean;
}

/** A page of the users in a room. Pass `next` as `after` to fetch the next page. */
export interface RoomPage {
  room: string;
  count: number;
  users: string[];
  next?: string;
}

/** A list of users, or the current members of a room with at most 100 members. */
export type Users = string[] | { users: string[] } | { room: string; members: true };

export type PresenceChange =
  | { user: string; online: boolean }
  /** `joined` and `left` may be empty after a reconnect. Call `presence` to list the users. */
  | { room: string; count: number; joined: string[]; left: string[] };

export interface State {
  state: "connecting" | "connected" | "closed";
  /** The ID of the connected node. */
  node?: string;
  /** The ID of the current session. */
  session?: string;
  /** Present if the client resumed from a position. `false` if messages since then were lost. */
  recovered?: boolean;
  /** Why the client is not connected. */
  error?: RingpostError;
  /** Delay until the next connection attempt. */
  retryInMs?: number;
}

export interface EventMap<Body = any> {
  /** A new message. Duplicates are filtered out. */
  message: Message<Body>;
  /**
   * A message was edited, deleted, canceled, appended to or reacted to. Messages and changes are
   * emitted in stream order.
   */
  changed: Changed<Body>;
  appended: Appended;
  reacted: Reacted;
  /** A conversation's data changed. Contains the complete data. Not replayed after a reconnect. */
  room: { room: string; data: Data };
  /**
   * The user's preferences for a conversation changed on any device. Not replayed after a
   * reconnect.
   */
  prefs: Prefs & { room: string };
  /**
   * A member was added or removed, or their permissions, data or visible history changed. Not
   * replayed after a reconnect.
   */
  member: { room: string; user: string; member: boolean; start?: Position };
  /** A member's read position advanced. Not replayed after a reconnect. */
  read: Position & { room: string; user: string };
  state: State;
  /** The recipient's client acknowledged a message that was sent with `notify`. */
  delivered: { id: string; user: string };
  /** Another user joined a room that this client is in. */
  joined: { room: string; user: string };
  /** Another user left a room that this client is in. */
  left: { room: string; user: string };
  /** The presence of a subscribed user or room changed. */
  presence_change: PresenceChange;
  /** Messages in this stream may have been lost. Subsequent messages arrive in order. */
  gap: { stream: string };
  /**
   * The client could not rejoin a room after a reconnect. It keeps trying if `error.retry` is set.
   */
  not_rejoined: { room: string; error: RingpostError };
  /** The client is moving to another node. No action is required. */
  redirect: { to: string; reason: string };
  /**
   * The token expires soon. Call `auth` with a new one, unless the `token` option is a function.
   */
  token_expiring: { inMs: number };
  /**
   * An error that is not tied to a request: a node reported an error or rejected a subscription
   * after a reconnect, or the token could not be renewed.
   */
  error: RingpostError;
  /** A frame of an unknown type. */
  other: { type: string; [field: string]: unknown };
  /**
   * Every frame received on the current connection, starting with its `welcome` and including
   * duplicates. Intended for debugging and for live lists. Listening does not consume messages.
   */
  frame: { type: string; [field: string]: any };
  /** The application has called `close`. Requests that a listener makes are still sent. */
  closing: Record<string, never>;
  /** The final event. `error` is absent if the application closed the client. */
  closed: { error?: RingpostError };
}

export interface Client<Body = any> extends AsyncIterable<Message<Body>> {
  /** Resolves when the client first connects. Rejects if it closes before that. */
  readonly ready: Promise<void>;
  readonly state: State["state"];
  /** Why the client is not connected, as reported by the last `state` event. */
  readonly error: RingpostError | undefined;
  /** The user ID, as confirmed by the node. */
  readonly user: string | undefined;
  /** The `url` option. */
  readonly url: Options["url"];
  /** The ID of the connected node. */
  readonly node: string | undefined;
  /** The ID of the current session, as your backend sees it. Each connection has a new one. */
  readonly session: string | undefined;
  /** The inbox position of the last consumed message. Persist it to pass as `resume` later. */
  readonly position: Position | undefined;
  readonly stats: { reconnects: number; redirects: number; duplicatesDropped: number };
  /** Like `position`, but for a room. Persist it to pass to `join` as `since`. */
  roomPosition(room: string): Position | undefined;
  /** Adds an event listener. Returns a function that removes it. */
  on<Name extends keyof EventMap>(
    name: Name,
    listener: (detail: EventMap<Body>[Name]) => void,
  ): () => void;
  /**
   * Iterates over future events of the given name until the client closes. Except for messages and
   * changes, at most 256 events are buffered, and the oldest are dropped first.
   */
  events<Name extends keyof EventMap>(name: Name): AsyncIterableIterator<EventMap<Body>[Name]>;
  /** Iterates over incoming messages. Equivalent to `for await (const message of client)`. */
  messages(): AsyncIterableIterator<Message<Body>>;
  /**
   * Sends a message. On failure, rejects with a `RingpostError` whose `definite` is `false` if the
   * message may have been delivered anyway.
   */
  send(to: Recipient, body: Body, options?: SendOptions): Promise<Receipt>;
  /**
   * Replaces the body of the user's own message with ID `target`. Existing mentions are kept unless
   * `mentions` is given. Fails with `not_found` if the message is not stored.
   *
   * Like all changes, an edit is stored, ordered and retried after a reconnect just like a send.
   */
  edit(
    to: Recipient,
    target: string,
    body: Body,
    options?: ChangeOptions & { mentions?: string[] },
  ): Promise<Receipt>;
  /** Deletes the body of the user's own message. */
  delete(to: Recipient, target: string, options?: ChangeOptions): Promise<Receipt>;
  /**
   * Appends `parts` and then `text` (which may be empty or null) to the user's own open message.
   * `done` completes the message. Fails with `closed` if the message is not open.
   *
   * If an append fails, all later pending appends to the same message fail as well. Retry them in
   * order, with their original IDs.
   */
  append(
    to: Recipient,
    target: string,
    text: string | null | undefined,
    options?: ChangeOptions & { parts?: Part[]; done?: boolean },
  ): Promise<Receipt>;
  /** Cancels an open message sent by `author`, which defaults to the current user. */
  cancel(
    to: Recipient,
    target: string,
    options?: ChangeOptions & { author?: string },
  ): Promise<Receipt>;
  /**
   * Adds or removes a reaction. `name` must be 1-64 bytes. Fails with `too_large` if the message
   * would have more than 20 distinct reactions, or more than 5 from this user.
   */
  react(
    to: { room: string },
    target: string,
    name: string,
    options?: ReactOptions,
  ): Promise<Receipt>;
  /**
   * Updates the user's preferences for a conversation. Each key in `data` replaces the existing
   * value, and `null` removes the key. The data is limited to 1 KiB in total.
   */
  prefs(room: string, change: Partial<Prefs>, options?: ChangeOptions): Promise<Receipt>;
  /** Returns a page of the user's conversations, or up to 100 specific ones listed in `only`. */
  rooms(page?: { after?: string; limit?: number } | { only: string[] }): Promise<RoomList<Body>>;
  /** Returns a page of a room's members. */
  members(room: string, page?: { after?: string; limit?: number }): Promise<MemberList>;
  /**
   * Advances the user's read position in a room. Accepts a message or a position. One request per
   * room is in flight at a time, and only the newest of the waiting positions is sent.
   */
  read(room: string, position: Position): Promise<Receipt>;
  /** Joins a room. The client rejoins it after every reconnect until `leave` is called. */
  join(room: string, options?: { since?: Position }): Promise<Joined>;
  leave(room: string): Promise<void>;
  /** Returns which of the given users are online, or a page of the users in a room. */
  presence(of: Users): Promise<Record<string, boolean>>;
  presence(of: { room: string; after?: string }): Promise<RoomPage>;
  /**
   * Returns up to `limit` (default 50) stored messages from `inbox` or `room:NAME`, oldest first.
   *
   * Returns the latest messages by default. Use `before` or `since` to page from a position, or
   * `around` to fetch the page around a message (`not_found` if it is unknown). With `changes`, the
   * page also includes changes made after `since`.
   */
  history(
    stream: string,
    page?: {
      before?: Position;
      since?: Position;
      around?: MessageRef;
      changes?: false;
      limit?: number;
    },
  ): Promise<History<StoredMessage<Body>>>;
  history(
    stream: string,
    page: { since: Position; changes: true; limit?: number },
  ): Promise<
    History<(StoredMessage<Body> & { type: "message" }) | (Changed<Body> & { type: "changed" })>
  >;
  /**
   * Calls a method on your backend and returns its result. Calls run concurrently, time out after
   * the node's `--call-timeout`, and are never retried. If the backend responds with an error, the
   * call rejects with its `code` and `message`. The code `unknown` means that it may have run.
   * A call that cannot be sent fails with `broken` within 30 s, and is never executed.
   */
  call(method: string, body?: unknown): Promise<unknown>;
  /**
   * Like `presence`, but also emits `presence_change` events until `unsubscribe` is called. A
   * subscription to a room's members covers only the current members, so subscribe again after a
   * `member` event.
   */
  subscribe(of: Users): Promise<Record<string, boolean>>;
  subscribe(of: { room: string }): Promise<RoomPage>;
  unsubscribe(of: Users | { room: string }): Promise<void>;
  /**
   * Sends a new token. Only needed if the `token` option is not a function. If the node rejects the
   * token (`not_allowed`), the client keeps the previous one.
   */
  auth(token: string): Promise<unknown>;
  /**
   * Acknowledges all inbox messages up to and including this one. Only needed if `autoAck` is off.
   * Room messages do not need to be acknowledged.
   */
  ack(position: Position | Message): void;
  /**
   * Sends pending read positions, waits for pending receipts, acknowledges consumed messages, and
   * closes the connection.
   */
  close(): Promise<void>;
}

/**
 * Protocol error codes, followed by the codes that this client generates. Newer nodes may add
 * codes, so fall back on `retry` for unknown ones.
 */
export type ErrorCode =
  | "bad_request"
  | "unsupported"
  | "offline"
  | "id_reused"
  | "inbox_full"
  | "unreachable"
  | "unknown"
  | "not_found"
  | "closed"
  | "too_large"
  | "rate_limited"
  | "not_allowed"
  | "queue_full"
  | "id_in_use"
  | "broken"
  | "bad_url"
  | "unauthorized"
  | "no_token"
  | "session_limit"
  | "disconnected"
  | "replaced"
  | "not_understood"
  // A `call` can fail with any code that your backend chooses.
  | (string & {});

/** A request or connection error. */
export declare class RingpostError extends Error {
  constructor(
    code: ErrorCode,
    message: string,
    details?: {
      retry?: boolean;
      definite?: boolean;
      closeCode?: number;
      retryAfterMs?: number;
      state?: Message["state"];
    },
  );
  name: string;
  code: ErrorCode;
  /** Whether the same request may succeed if retried later. */
  retry: boolean;
  /**
   * Whether the request is known to have had no effect. `false` if an attempt may have succeeded.
   */
  definite: boolean;
  /** The WebSocket close code, if the connection was closed. */
  closeCode?: number;
  /**
   * Set if the node is overloaded: it did not process the request, and asks for no further requests
   * for this long. The client waits and retries automatically, unless the request is a `call`, uses
   * `qos: 0` or `retry: false`, or the client is closed in the meantime.
   */
  retryAfterMs?: number;
  /**
   * The target message's state, if an append or cancel failed with `closed`. Absent if the message
   * is complete.
   */
  state?: Message["state"];
}

/**
 * Creates a client that stays connected until it is closed or permanently rejected.
 * @throws {RingpostError} if an option is invalid
 */
export declare function connect<Body = any>(options: Options): Client<Body>;
