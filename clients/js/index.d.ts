// The public types of the client. The type check compares the sources with them.

/** A position in a stream, directly after the entry with this offset. */
export interface Position {
  epoch: string;
  offset: number;
}

/** The recipient of a message. By default, nodes refuse messages to everyone from clients. */
export type Recipient = { user: string } | { room: string } | "everyone";

/** Names a message in its stream. */
export interface MessageRef {
  from: string;
  id: string;
}

/** Those who have reacted to a message with one name. */
export interface Reaction {
  count: number;
  /** The first 20. A page also has the user who has asked for it; a live `changed` may not. */
  users: string[];
}

/** What an application keeps with a room, a member or a member's settings. */
export type Data = Record<string, any>;

/** A message to the user. `from` and `id` together identify it in the whole cluster. */
export interface Message<Body = any> {
  /** The stream of the message: `inbox`, `room:NAME` or `everyone`. */
  stream: string;
  from: string;
  /** The id that the sender has given to the message. */
  id: string;
  to: Recipient;
  /** `null` if the message is deleted. */
  body: Body | null;
  /** Time of acceptance, in milliseconds since the Unix epoch. */
  ts: number;
  /** Missing unless a backend has given some. */
  tags?: Record<string, string>;
  /** Position in the stream, with `offset`. Missing if the message is not stored (`qos: 0`). */
  epoch?: string;
  offset?: number;
  /**
   * `open`: the text still grows. `cancelled`: it was stopped. `timed_out`: its appends have ceased. `deleted`: the body is `null`. Missing for a message that
   * is complete and was not changed.
   */
  state?: "open" | "cancelled" | "timed_out" | "edited" | "deleted";
  /** The users that the message mentions. This field and the next two are missing if it has none. */
  mentions?: string[];
  /** It is never unread, never the `last` of a conversation, and causes no push. */
  silent?: boolean;
  /** By name. */
  reactions?: Record<string, Reaction>;
  /** Only for the `last` of a conversation: the body was cut to a preview of 512 bytes. */
  truncated?: boolean;
}

/** A message that is stored, and so has a position. */
export type StoredMessage<Body = any> = Message<Body> & Position;

/** A message has changed. The position is that of the change. */
export interface Changed<Body = any> extends Position {
  stream: string;
  /** The whole message as it is now, with its first position. */
  message: StoredMessage<Body>;
}

/**
 * An open message has grown. A node may send one `changed` in place of any run of these, and always does so for
 * the last one.
 */
export interface Appended extends Position {
  stream: string;
  /** The sender and the id of the message. */
  from: string;
  target: string;
  /** Added to a body that is a list. */
  parts?: Part[];
  /** Extends a body that is a string, or else the `text` of its last part. */
  text?: string;
}

/** A user has added or removed a reaction. After a break, a `changed` stands for those that the client has missed. */
export interface Reacted extends Position {
  stream: string;
  /** The sender and the id of the message. */
  author: string;
  target: string;
  /** The user who has reacted. */
  from: string;
  name: string;
  on: boolean;
  /** The number of users with this reaction now. */
  count: number;
}

/** An item of a body that grows as a list, such as a tool call. Only its `text` means something to Ringpost. */
export type Part = Record<string, any>;

/** What a member may do: read, or read and write. */
export type Rights = "r" | "rw";

/** Which unread messages of a room count in the user's total, and cause a push. */
export type Alerts = "all" | "mentions" | "none";

/** A member's own settings for a room. No other user sees them. */
export interface Prefs {
  alerts: Alerts;
  data: Data;
}

/** A room of which the user is a member. */
export interface Conversation<Body = any> {
  room: string;
  rights: Rights;
  /** Number of others' messages after the read position. One that grows counts from its end. */
  unread: number;
  /** Number of those that mention the user. */
  mentions: number;
  read: Position;
  /** What the backend keeps with the room, such as its title. */
  data: Data;
  prefs: Prefs;
  /** When the user became a member, in milliseconds since the Unix epoch. */
  added_ts: number;
  /** A preview of the last message that is not silent. Missing if the user may see none. */
  last?: StoredMessage<Body>;
}

/** A page of the user's conversations, the most recently active first. Pass `next` as `after` to get the next page. */
export interface RoomList<Body = any> {
  /** Unread messages in all rooms, not only in this page, as far as their `alerts` count them. */
  unread: number;
  /** `top`: the position for which the count is true. `start`: the current connection brings the messages after this one. */
  rooms: (Conversation<Body> & { top: Position; start?: Position })[];
  /** Rooms whose owner has not answered. */
  unavailable?: string[];
  next?: string;
}

export interface Member {
  user: string;
  rights: Rights;
  /** The member has read the messages up to here. */
  read: Position;
  /** What the backend keeps with the member, such as its name. */
  data: Data;
}

/** A page of the members of a room. Pass `next` as `after` to get the next page. */
export interface MemberList {
  count: number;
  members: Member[];
  next?: string;
}

/**
 * Why the client needs a token: for a connection (`connect`), because a node has refused the last one (`refused`), or
 * because the current one expires (`expiring`).
 */
export type TokenReason = "connect" | "refused" | "expiring";

export interface Options {
  /** URLs of one or more nodes: `ws://host:port`, `wss://host`, `host:port`, or `/` in a page. Tried in turn. */
  url: string | string[];
  /** The user id, for nodes with `--insecure-users`. */
  user?: string;
  /**
   * A token, or a function that returns one. The function is called for each connection and before the token expires.
   * It throws if there is no token.
   */
  token?: string | ((why: { reason: TokenReason }) => string | Promise<string>);
  /**
   * Connect without `user` and `token`: by cookie (`--login-headers`) or anonymously (`--anonymous`). Any client ends with
   * `unauthorized` if a later connection is not that of the same user, unless it was anonymous.
   */
  tokenless?: boolean;
  /** The WebSocket class, if the platform has none (Node before 22): for example that of the package `ws`. */
  WebSocket?: new (url: string, protocols?: string[]) => any;
  /** Replaces the platform's `fetch` for requests to `/locate`. */
  fetch?: typeof fetch;
  /** Position to resume from. Default: the first message without an ack. */
  resume?: Position;
  /**
   * `false`: stay on the first node, for clusters behind one address. The client still asks `/locate` to learn
   * whether it is refused. Default: true.
   */
  followRedirects?: boolean;
  /** Ack the messages that the program has taken, at most once every 100 ms or 64 messages. Default: true. */
  autoAck?: boolean;
  /**
   * After a reconnect, report what has happened meanwhile in the rooms of which the user is a member. This costs a
   * request `rooms` on each connection. The live lists do not need it. Default: true.
   */
  catchUp?: boolean;
  /** Maximum number of requests without a reply. Further requests fail with `queue_full`. Default: 512. */
  outstandingMax?: number;
  /**
   * Maximum number of messages that wait for the program. The client skips further messages. It requests the stored
   * ones again when half of the buffer is free; the others are lost. Default: 1024.
   */
  bufferMax?: number;
  /** Number of message ids that are remembered to find repeats, for the inbox and for each room. Default: 8192. */
  seenMax?: number;
  /** Maximum time from the start of a connection to the `welcome`. Default: 15000. */
  connectTimeoutMs?: number;
  /** Maximum time for which `close` waits for receipts. Default: 5000. */
  closeTimeoutMs?: number;
  /** Minimum wait before a reconnect. Default: 20. */
  backoffMinMs?: number;
  /** Maximum wait before the first reconnect. The wait is random, and its maximum doubles each time. Default: 1000. */
  backoffFirstMs?: number;
  /** Upper limit of the maximum wait. Default: 30000. */
  backoffMaxMs?: number;
  /** The client pings the node after this silence. Default: the node's setting, or 25000. */
  pingAfterMs?: number;
  /** Time for the reply to a ping. A large transfer on a slow link gets more. Default: 10000. */
  pongWithinMs?: number;
}

export interface SendOptions {
  /**
   * 1: store the message, and send it again after a reconnect. 0: deliver it at most once, to connected users.
   * Default: 1.
   */
  qos?: 0 | 1;
  /** A unique id of 1 to 64 bytes. Default: 128 random bits. */
  id?: string;
  /**
   * `false`: make a single attempt, now, for a caller with its own queue. Without a connection or
   * while the node is overloaded, it fails immediately. Default: true.
   */
  retry?: boolean;
  /** Report the delivery with the event `delivered`. */
  notify?: boolean;
  /** `false`: do not send the message back to this client if it is in the room. */
  echo?: boolean;
  /** The body is a string or a list of parts, and will grow by `append`. */
  open?: boolean;
  /** With `open`: the seconds for which the message may be without an append, 1 to 3,600. Default: 60. */
  timeoutS?: number;
  /** Up to 50 users, for whom the message counts in `mentions` while it is unread. */
  mentions?: string[];
  /** The message is stored and delivered, but is never unread, never `last`, and causes no push. */
  silent?: boolean;
}

export interface ChangeOptions {
  /** A unique id of the change, of 1 to 64 bytes. Default: 128 random bits. */
  id?: string;
  /** As in `SendOptions`. */
  retry?: boolean;
}

export interface ReactOptions extends ChangeOptions {
  author?: string;
  on?: boolean;
  /**
   * For a program that retries by itself: `Date.now()` of the first attempt with this `id`. Once
   * nodes no longer recognize the duplicate, the request fails with `unknown` and is not sent.
   */
  firstSentAt?: number;
}

/** The outcome of a message. */
export interface Receipt {
  id: string;
  /** `accepted`: the message is stored. `sent` (`qos: 0`): a session has got it. */
  status: "accepted" | "sent";
  /** Number of nodes that have stored the message. */
  copies?: number;
  /** The cluster had already accepted the message in an earlier attempt. */
  duplicate?: boolean;
}

/**
 * The room's position. All later messages will arrive. It is `0:0` if the room was unavailable: do not resume from that, because it
 * replays all that the room has.
 */
export interface Joined extends Position {
  /** Set if the join had a position to resume from. `false`: some later messages are lost. */
  recovered?: boolean;
}

/** A page of stored messages. */
export interface History<Entry = StoredMessage> extends Position {
  /** Each message as it is now. With `changes` also a `changed` for each message that has changed after `since`. */
  messages: Entry[];
  /** The page shows all changes up to this position. */
  top: Position;
  /** `false`: messages after `since` are lost, or `before` is unknown and the page has the latest messages. */
  recovered?: boolean;
  /** Whether there are older messages, or with `since` later ones. */
  more: boolean;
  /** With `around`: there are later messages. Read on with `around` the last one. */
  newer?: boolean;
}

/** A page of the users in a room. If there are more, pass `next` as `after` to get the next page. */
export interface RoomPage {
  room: string;
  count: number;
  users: string[];
  next?: string;
}

/** A list of users, or those who are members of a room now, if they are at most 100. */
export type Users = string[] | { users: string[] } | { room: string; members: true };

export type PresenceChange =
  | { user: string; online: boolean }
  /** `joined` and `left` may be empty after a reconnect. Then use `presence` to get the users. */
  | { room: string; count: number; joined: string[]; left: string[] };

export interface State {
  state: "connecting" | "connected" | "closed";
  /** The id of the connected node. */
  node?: string;
  /** Set if the client resumed from a position. `false`: some later messages are lost. */
  recovered?: boolean;
  /** Why the client is not connected. */
  error?: RingpostError;
  /** Time until the next attempt. */
  retryInMs?: number;
}

export interface EventMap<Body = any> {
  /** A new message. Repeats are dropped. */
  message: Message<Body>;
  /** A message was edited, deleted, cancelled, has grown or has got a reaction. Listeners get messages and changes in their order. */
  changed: Changed<Body>;
  appended: Appended;
  reacted: Reacted;
  /** The data of a conversation has changed; this is all of it. Not repeated after a reconnect. */
  room: { room: string; data: Data };
  /** The user's settings for a conversation have changed, on any device. Not repeated after a reconnect. */
  prefs: Prefs & { room: string };
  /** A user has become a member of a room, has got other rights or data, or is no member any more. Not repeated after a reconnect. */
  member: { room: string; user: string; member: boolean; start?: Position };
  /** A member has moved its read position. Not repeated after a reconnect. */
  read: Position & { room: string; user: string };
  state: State;
  /** The recipient's client has acknowledged a message that was sent with `notify`. */
  delivered: { id: string; user: string };
  /** Another user has joined a room of this client. */
  joined: { room: string; user: string };
  /** Another user has left a room of this client. */
  left: { room: string; user: string };
  /** The presence of a subscribed user or room has changed. */
  presence_change: PresenceChange;
  /** Messages of this stream may be lost. Later ones arrive in order. */
  gap: { stream: string };
  /** The client could not join a room again after a reconnect. It tries again if `error.retry` is set. */
  not_rejoined: { room: string; error: RingpostError };
  /** The client moves to another node by itself. */
  redirect: { to: string; reason: string };
  /** The token expires soon. Call `auth`, unless the option `token` is a function. */
  token_expiring: { inMs: number };
  /**
   * A node has reported an error without a request, has refused a subscription after a
   * reconnect, or there is no new token.
   */
  error: RingpostError;
  /** A message of an unknown type. */
  other: { type: string; [field: string]: unknown };
  /**
   * All that the current connection brings, from its `welcome` on, with repeats. For debugging, and for the live lists.
   * A listener does not take messages.
   */
  frame: { type: string; [field: string]: any };
  /** The last event. Without an error, the program has closed the client. */
  closed: { error?: RingpostError };
}

export interface Client<Body = any> extends AsyncIterable<Message<Body>> {
  /** Resolves with the first connection. Rejects if the client ends before. */
  readonly ready: Promise<void>;
  readonly state: State["state"];
  /** Why the client is not connected, as in the last event `state`. */
  readonly error: RingpostError | undefined;
  /** The user, as the node has named it. */
  readonly user: string | undefined;
  /** The option `url`. */
  readonly url: Options["url"];
  /** The id of the current node. */
  readonly node: string | undefined;
  /** The position of the last message that the program has taken. Store it for `resume`. */
  readonly position: Position | undefined;
  readonly stats: { reconnects: number; redirects: number; repeatsDropped: number };
  /** The same for a room. Store it for `join` with `since`. */
  roomPosition(room: string): Position | undefined;
  /** Adds a listener for an event. Returns a function that removes it. */
  on<Name extends keyof EventMap>(name: Name, listener: (detail: EventMap<Body>[Name]) => void): () => void;
  /**
   * Iterates over the future events with this name until the client ends. At most 256 events wait, except
   * messages and changes; the oldest are dropped.
   */
  events<Name extends keyof EventMap>(name: Name): AsyncIterableIterator<EventMap<Body>[Name]>;
  /** Iterates over the messages, like the client itself: `for await (const message of client)`. */
  messages(): AsyncIterableIterator<Message<Body>>;
  /**
   * Sends a message. Rejects with a `RingpostError`; its `definite` is `false` if the message may have been delivered.
   */
  send(to: Recipient, body: Body, options?: SendOptions): Promise<Receipt>;
  /**
   * Replaces the body of the user's own message with the id `target`. Like all changes, it is stored, ordered and repeated
   * after a reconnect like a send. Fails with `not_found` if the message is not stored. Without `mentions` it keeps its own.
   */
  edit(to: Recipient, target: string, body: Body, options?: ChangeOptions & { mentions?: string[] }): Promise<Receipt>;
  /** Deletes the body of the user's own message. */
  delete(to: Recipient, target: string, options?: ChangeOptions): Promise<Receipt>;
  /**
   * Adds `parts` and then text, which may be empty, to the user's own open message; `done` completes it. Fails with `closed` if it is not open. After a failure
   * the pending appends to that message fail, too: repeat them all, in their order and with their ids.
   */
  append(to: Recipient, target: string, text: string, options?: ChangeOptions & { parts?: Part[]; done?: boolean }): Promise<Receipt>;
  /** Stops an open message of `author`, by default the user's own. */
  cancel(to: Recipient, target: string, options?: ChangeOptions & { author?: string }): Promise<Receipt>;
  /**
   * Adds a reaction to a message of `author`, by default the user's own, or with `on: false` removes it. A name has 1 to 64 bytes.
   * Fails with `too_large` if the message would have more than 20 names, or 5 of this user.
   */
  react(to: { room: string }, target: string, name: string, options?: ReactOptions): Promise<Receipt>;
  /** Changes the user's settings for a conversation. Each key of `data` replaces the old one, and `null` removes it; 1 KiB in all. */
  prefs(room: string, change: Partial<Prefs>, options?: ChangeOptions): Promise<Receipt>;
  /** Returns a page of the rooms of which the user is a member, or `only` up to 100 named ones. */
  rooms(page?: { after?: string; limit?: number } | { only: string[] }): Promise<RoomList<Body>>;
  /** Returns a page of the members of a room. */
  members(room: string, page?: { after?: string; limit?: number }): Promise<MemberList>;
  /** Moves the user's read position in a room forward, to a message or its position. */
  read(room: string, position: Position): Promise<Receipt>;
  /** Joins a room. The client joins again after a reconnect, until `leave`. */
  join(room: string, options?: { since?: Position }): Promise<Joined>;
  leave(room: string): Promise<void>;
  /** Returns which of these users are online, or one page of the users in a room. */
  presence(of: Users): Promise<Record<string, boolean>>;
  presence(of: { room: string; after?: string }): Promise<RoomPage>;
  /**
   * Returns stored messages of `inbox` or `room:NAME`, the oldest first: the latest ones, or those before or after a
   * position, or around a message (`not_found` if it is unknown). At most `limit` (default 50). With `changes` the page also has what has changed after `since`.
   */
  history(
    stream: string,
    page?: { before?: Position; since?: Position; around?: MessageRef; changes?: false; limit?: number },
  ): Promise<History<StoredMessage<Body>>>;
  history(
    stream: string,
    page: { since: Position; changes: true; limit?: number },
  ): Promise<History<(StoredMessage<Body> & { type: "message" }) | (Changed<Body> & { type: "changed" })>>;
  /**
   * Calls a method of your backend and returns its result. A call is never repeated; `definite` of the error
   * says whether it certainly failed.
   */
  call(method: string, body?: unknown): Promise<unknown>;
  /**
   * Like `presence`, and also reports changes with `presence_change`, until `unsubscribe`. To cover a new member of a
   * room, subscribe again after its event `member`.
   */
  subscribe(of: Users): Promise<Record<string, boolean>>;
  subscribe(of: { room: string }): Promise<RoomPage>;
  unsubscribe(of: Users | { room: string }): Promise<void>;
  /**
   * Sends a new token. Needed only if the option `token` is not a function. A refused token (`not_allowed`) is dropped.
   */
  auth(token: string): Promise<unknown>;
  /** Acks all inbox messages up to this one. Needed only if `autoAck` is off. Messages in rooms need no ack. */
  ack(position: Position | Message): void;
  /** Ends the client: waits for receipts, acks the messages that the program has taken, and closes the connection. */
  close(): Promise<void>;
}

/** The codes of the protocol, and then those of this client. A later node may have more: decide by `retry` then. */
export type ErrorCode =
  | "bad_request" | "unsupported" | "offline" | "id_reused" | "inbox_full" | "unreachable" | "unknown" | "not_found" | "closed"
  | "too_large" | "rate_limited" | "not_allowed"
  | "queue_full" | "id_in_use" | "broken" | "bad_url" | "unauthorized" | "no_token" | "session_limit" | "disconnected" | "replaced"
  | "not_understood";

/** The error of a request or of a connection. */
export declare class RingpostError extends Error {
  constructor(code: ErrorCode, message: string, more?: { retry?: boolean; definite?: boolean; closeCode?: number; retryAfterMs?: number; state?: Message["state"] });
  name: string;
  code: ErrorCode;
  /** Whether the same request may succeed later. */
  retry: boolean;
  /** Whether the request certainly had no effect. `false` if an earlier attempt may have succeeded. */
  definite: boolean;
  /** The close code, if a connection was closed. */
  closeCode?: number;
  /**
   * Set if the node is overloaded: it has done nothing, and wants no request for this time. The client waits and repeats
   * the request by itself, unless it is a call, has qos 0 or `retry: false`, or the client is
   * closed meanwhile.
   */
  retryAfterMs?: number;
  /** If an append or a cancel fails with `closed`: the state of its message. Missing if that is complete. */
  state?: Message["state"];
}

/**
 * Creates a client, which stays connected until it is closed or finally refused.
 * @throws {RingpostError} if an option is invalid
 */
export declare function connect<Body = any>(options: Options): Client<Body>;
