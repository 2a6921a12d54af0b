// Public types of `ringpost/backend`: the HTTP API client, streaming responses, token signing and
// webhook verification. See docs/reference/backend-libraries.md in the repository for details.

import type { components, operations } from "./src/backend/generated/openapi.js";
import type { components as webhookComponents } from "./src/backend/generated/webhooks.js";

export { RingpostError, type ErrorCode } from "./index.js";

/** HTTP API schemas by name, such as `Schemas["StoredMessage"]`. */
export type Schemas = components["schemas"];
/** Webhook and callback schemas by name, such as `WebhookSchemas["UnreadEvent"]`. */
export type WebhookSchemas = webhookComponents["schemas"];

export type Receipt = Schemas["Receipt"];
export type FailedReceipt = Schemas["FailedReceipt"];
export type Recipient = { user: string } | { room: string };
/** A new message, or a change to an existing one. `id` defaults to a random ID. */
export type Message<To = Schemas["Target"]> = Omit<Schemas["Message"], "id" | "to"> & {
  id?: string;
  to: To;
};

export interface BackendOptions {
  /**
   * Base URLs of the nodes' admin ports, such as `http://10.0.0.1:7201`. Requests go to the first
   * node until it fails, then to the next.
   */
  nodes: string | readonly string[];
  /** A key from `--api-keys-file`, or the contents of such a file, whose first key is used. */
  apiKey?: string;
  /**
   * Overall timeout for a request, including retries. Keep it below `--dedupe-window`. Default:
   * 30,000. For a batch, it restarts whenever a message gets its final receipt.
   */
  timeoutMs?: number;
  /**
   * How long to wait for an unresponsive node before failing over to the next one. Must be at least
   * 3,000. Default: 5,000.
   */
  attemptTimeoutMs?: number;
  /** A custom `fetch` implementation, for example one that trusts a private CA. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface CallOptions {
  /** Aborts the request, which rejects with the signal's reason. A write may still take effect. */
  signal?: AbortSignal;
  /** Overrides `BackendOptions.timeoutMs` for this request. */
  timeoutMs?: number;
}

export interface SendOptions extends CallOptions {
  /** A W3C trace context, which the nodes log with the messages. */
  traceparent?: string;
}

export interface KeyedOptions extends CallOptions {
  /**
   * 1-255 printable ASCII characters. Set it if you might retry the request yourself. Default: a
   * random key.
   */
  idempotencyKey?: string;
}

type Query<Id extends keyof operations> = CallOptions &
  NonNullable<operations[Id]["parameters"]["query"]>;
type Result<Id extends keyof operations> = Promise<
  operations[Id]["responses"][200]["content"] extends { "application/json": infer Json }
    ? Json
    : never
>;

/**
 * An HTTP API client. Methods are named after the operations in the OpenAPI document.
 *
 * Each method takes the path parameters, then the request body if there is one, then an options
 * object that also holds the query parameters. Failed requests are retried, on other nodes if
 * necessary. If the retries fail, the method rejects with a `RingpostError`.
 */
export interface Backend {
  /** Sends one message, or a change to one. Rejects on failure. */
  send(message: Message<Recipient | "everyone">, options?: SendOptions): Promise<Receipt>;
  /**
   * Sends up to 1,000 messages, preserving their order per recipient. Returns one receipt per
   * message and recipient. Messages can fail individually, so check each receipt's `status`.
   */
  send(
    messages: readonly Message[] | Message<{ users: readonly string[] }>,
    options?: SendOptions,
  ): Promise<(Receipt | FailedReceipt)[]>;

  /**
   * Streams `source` into a single open message, and resolves when the message ends. If the message
   * ends before the source does, the source is canceled.
   *
   * If `source` is a function, it is called once the message is open, with an abort signal to pass
   * to the model.
   *
   * Cancels the message and rejects if the source throws, `signal` aborts, or an append fails
   * permanently.
   */
  pipe(
    source: Source | ((signal: AbortSignal) => Source | PromiseLike<Source>),
    options: PipeOptions,
  ): Promise<Piped>;

  /** Returns a user's sessions and inbox. Pass `details: false` if you call this frequently. */
  getUser(user: string, options?: Query<"getUser">): Result<"getUser">;
  /** Returns a page of a user's rooms, with unread counts and last messages. */
  getUserRooms(user: string, options?: Query<"getUserRooms">): Result<"getUserRooms">;
  /** Returns a page of a user's inbox, oldest first. */
  getMessages(user: string, options?: Query<"getMessages">): Result<"getMessages">;
  /** Closes all of a user's sessions. */
  disconnect(user: string, options?: CallOptions): Result<"disconnect">;
  /** Removes all messages from a user's inbox. */
  clearInbox(user: string, options?: KeyedOptions): Result<"clearInbox">;
  /** Removes the messages and reactions that a user has sent. */
  removeSent(user: string, options?: KeyedOptions): Result<"removeSent">;
  /** Erases a user's memberships, inbox, sent messages and reactions. */
  eraseUser(user: string, options?: KeyedOptions): Result<"eraseUser">;

  /** Lists rooms. Intended for operators, because it queries every node. */
  listRooms(options?: Query<"listRooms">): Result<"listRooms">;
  /** Returns the users currently in a room. */
  getRoom(room: string, options?: Query<"getRoom">): Result<"getRoom">;
  /** Returns a page of a room's messages, oldest first. */
  getRoomMessages(room: string, options?: Query<"getRoomMessages">): Result<"getRoomMessages">;
  /** Returns a room's data. Fails with `not_found` if the room is not a conversation. */
  getRoomData(room: string, options?: CallOptions): Result<"getRoomData">;
  /**
   * Replaces the given keys in a room's data; `null` removes a key. The room must have at least one
   * member, and its data is limited to 8 KiB.
   */
  patchRoomData(
    room: string,
    data: Schemas["Data"],
    options?: KeyedOptions,
  ): Result<"patchRoomData">;
  /** Removes a room's messages. */
  clearRoom(room: string, options?: KeyedOptions): Result<"clearRoom">;
  /** Erases a room's messages, data and members. */
  eraseRoom(room: string, options?: KeyedOptions): Result<"eraseRoom">;

  /** Returns a page of a room's members. */
  getMembers(room: string, options?: Query<"getMembers">): Result<"getMembers">;
  /** Adds a member, or updates an existing member's permissions or data. */
  addMember(
    room: string,
    user: string,
    member?: Schemas["MemberOptions"],
    options?: CallOptions,
  ): Result<"addMember">;
  /** Removes a member. Succeeds even if the user is not a member. */
  removeMember(room: string, user: string, options?: CallOptions): Result<"removeMember">;
  /** Adds and removes up to 1,000 members. */
  updateMembers(
    room: string,
    update: Schemas["MemberUpdate"],
    options?: CallOptions,
  ): Result<"updateMembers">;
  /** Updates a member's preferences for a room. */
  patchPrefs(
    room: string,
    user: string,
    prefs: Schemas["PrefsPatch"],
    options?: KeyedOptions,
  ): Result<"patchPrefs">;

  /** Returns one node's view of the cluster. */
  cluster(options?: CallOptions): Result<"cluster">;
  /**
   * Bootstraps a new cluster without waiting for missing seeds. Retry until `cluster_id` is set.
   */
  bootstrap(options?: Query<"bootstrap">): Result<"bootstrap">;
  /** Removes a node from the cluster. Retry until `state` is `gone`. */
  removeNode(member: string, options?: Query<"removeNode">): Result<"removeNode">;
  /** Continues with an archive whose database has lost writes that no node can repeat. */
  acceptArchiveLoss(options?: CallOptions): Result<"acceptArchiveLoss">;
  /** Erases removed data from every node's disk. Large data sets may need a longer `timeoutMs`. */
  compact(options?: CallOptions): Result<"compact">;
  /** Returns a page of a backup, as protobuf. */
  backup(options?: Query<"backup">): Promise<Uint8Array>;
  /** Performs one step of a restore. The request and response are protobuf. */
  restore(step: Uint8Array, options?: CallOptions): Promise<Uint8Array>;
  /**
   * Streams the activity of a user or room until you exit the loop or the node closes the stream.
   * Does not reconnect.
   */
  tail(options: Query<"tail">): Promise<AsyncIterable<Schemas["Activity"]>>;
  /** Returns recent statistics and alerts from all nodes. */
  getStats(options?: Query<"getStats">): Result<"getStats">;
  /** Returns one node's configuration, and how the other nodes differ from it. */
  getConfig(options?: CallOptions): Result<"getConfig">;
  /** Changes the nodes' log filter. */
  setLogFilter(body: { filter: string }, options?: Query<"setLogFilter">): Result<"setLogFilter">;
  /** Resolves as soon as any of the nodes is up. */
  healthz(options?: CallOptions): Promise<string>;
  /** Resolves as soon as any of the nodes is ready. */
  readyz(options?: CallOptions): Promise<string>;
  /** Returns one node's metrics in the Prometheus text format. */
  metrics(options?: CallOptions): Promise<string>;
}

/**
 * Creates an HTTP API client. Reuse one client for the whole process, because it remembers which
 * node is healthy. It does not need to be closed.
 * @throws {RingpostError} if an option is invalid
 */
export declare function createBackend(options: BackendOptions): Backend;

/**
 * An increment of a streaming message.
 *
 * A string is appended to the text. An object adds a new part, which requires an array `body`. With
 * an array body, a string is appended to the last part's `text`, or starts a new
 * `{type: "text", text}` part if the last part has none. `null` and `undefined` are skipped.
 */
export type Delta = string | object | null | undefined;
export type Source = AsyncIterable<Delta> | ReadableStream<Delta>;

export interface PipeOptions
  extends Pick<Message, "from" | "id" | "mentions" | "silent" | "notify">, SendOptions {
  to: Recipient;
  /** The initial body. Pass `[]` to stream a list of parts. Default: `""`. */
  body?: string | readonly object[];
  /** How long the message stays open if this process dies, in seconds (1-3,600). Default: 60. */
  timeout_s?: number;
  /** How long to batch deltas into a single append. Default: 40. */
  joinMs?: number;
  /**
   * Interval between empty appends while the source is idle. They keep the message open and detect
   * cancellation. Default: 1,000.
   */
  keepAliveMs?: number;
}

export interface Piped {
  /** The message ID. */
  id: string;
  /**
   * Why the message ended:
   * - `done`: the entire source was written.
   * - `cancelled`: the message was canceled, for example by a user pressing Stop.
   * - `too_large`: the message reached its size limit, or a single part exceeded it. The message
   *   keeps the content that fit, and was canceled.
   * - `timed_out`: no append reached the cluster for `timeout_s`, or the cluster may have lost one.
   * - `closed`: something else edited, deleted, dropped or completed the message.
   */
  ended: "done" | "cancelled" | "too_large" | "timed_out" | "closed";
}

export interface TokenClaims {
  /** The user ID. */
  sub: string;
  /** Permissions, keyed by room name or `*` pattern. Members of a room need no entry for it. */
  rooms?: Record<string, "r" | "w" | "rw">;
  /** Users whose presence this user may see (`r`), or whom this user may message (`w`). */
  users?: Record<string, "r" | "w" | "rw">;
  [claim: string]: unknown;
}

export interface TokenOptions {
  /** Token lifetime in seconds. Ignored if the claims include `exp`. Default: 3,600. */
  expiresInS?: number;
  /** The signing algorithm. Default: `HS256`. */
  alg?: string;
  /** The key ID, which selects one of the keys in `--jwt-keys`. */
  kid?: string;
}

/**
 * Signs a token that a client can log in with. Requires the `jose` package.
 * @param key the contents of `--jwt-secret-file` (at least 32 bytes), or a PKCS #8 private key for
 *   an asymmetric `alg` such as ES256
 */
export declare function signToken(
  claims: TokenClaims,
  key: string,
  options?: TokenOptions,
): Promise<string>;

export type WebhookEvent = WebhookSchemas["Event"];
/** The body of a callback request. */
export type Callback = WebhookSchemas["Callback"];
/** The response to a callback with the given action. Send it as JSON with status 200. */
export type CallbackResponse<Action extends Callback["action"] = Callback["action"]> = Action extends
  "check" | "connect" | "call"
  ? WebhookSchemas[`${Capitalize<Action>}Response`]
  : WebhookSchemas["AccessResponse"];

type AnyHeaders = Headers | Record<string, string | string[] | undefined>;
/**
 * A Fetch API or `node:http` request whose body has not been read, or the request's headers and raw
 * body.
 */
export type SignedRequest =
  | Request
  | (AsyncIterable<Uint8Array> & { headers: AnyHeaders })
  | { headers: AnyHeaders; body: string | Uint8Array | ArrayBuffer };

/**
 * Verifies a request to `--webhook-url` and returns its events. Requires the `standardwebhooks`
 * package.
 *
 * Rejects with the code `unauthorized` if the signature matches none of the secrets, the timestamp
 * is off by more than 5 minutes, or the body is not an event list of at most 16 MiB.
 * @param secrets the contents of `--webhook-secret-file`; pass several during a rotation
 */
export declare function verifyEvents(
  request: SignedRequest,
  secrets: Secrets,
): Promise<WebhookEvent[]>;

/** Like `verifyEvents`, but verifies a callback request to `--access-url` and returns its body. */
export declare function verifyCallback(request: SignedRequest, secrets: Secrets): Promise<Callback>;

export type Secrets = string | readonly string[];
