// The library for backends: the HTTP API, answers that grow, tokens, and webhooks.
// docs/reference/backend-libraries.md in the repository describes its behaviour.

import type { components, operations } from "./src/backend/generated/openapi.js";
import type { components as posted } from "./src/backend/generated/webhooks.js";

export { RingpostError, type ErrorCode } from "./index.js";

/** The types of the HTTP API by name, such as `Schemas["StoredMessage"]`. */
export type Schemas = components["schemas"];
/** The types of events, questions and answers by name, such as `WebhookSchemas["UnreadEvent"]`. */
export type WebhookSchemas = posted["schemas"];

export type Receipt = Schemas["Receipt"];
export type FailedReceipt = Schemas["FailedReceipt"];
export type Recipient = { user: string } | { room: string };
/** A message, or a change of one. Without an `id` it gets a random one. */
export type Message<To = Schemas["Target"]> = Omit<Schemas["Message"], "id" | "to"> & { id?: string; to: To };

export interface BackendOptions {
  /** Admin addresses, such as `http://10.0.0.1:7201`. Calls go to the first until it fails, then to the next. */
  nodes: string | readonly string[];
  /** A key of `--api-keys-file`. */
  apiKey?: string;
  /** How long a call may take with all its repeats. Keep it below `--dedupe-window`. Default: 30,000. */
  timeoutMs?: number;
  /** How long a node may be silent before a call goes to the next one. At least 3,000. Default: 5,000. */
  attemptTimeoutMs?: number;
  /** Replaces the platform's `fetch`, for example to trust a private CA. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface CallOptions {
  /** Rejects the call with the signal's reason. A change may have happened all the same. */
  signal?: AbortSignal;
  /** Replaces the backend's `timeoutMs`. */
  timeoutMs?: number;
}

export interface SendOptions extends CallOptions {
  /** A W3C trace context, which the nodes log with the messages. */
  traceparent?: string;
}

export interface KeyedOptions extends CallOptions {
  /** 1 to 255 printable ASCII characters. Default: a random key. Give one if you may repeat the call yourself. */
  idempotencyKey?: string;
}

type Query<Id extends keyof operations> = CallOptions & NonNullable<operations[Id]["parameters"]["query"]>;
type Result<Id extends keyof operations> = Promise<
  operations[Id]["responses"][200]["content"] extends { "application/json": infer Json } ? Json : never
>;

/**
 * The calls of the HTTP API, named as in its OpenAPI document. Each takes the names in its path, then its body, then
 * options with its query. It is repeated, also at other nodes, and rejects with a `RingpostError` if that fails.
 */
export interface Backend {
  /** Sends or changes one message. Rejects if it fails. */
  send(message: Message<Recipient | "everyone">, options?: SendOptions): Promise<Receipt>;
  /**
   * Sends up to 1,000 messages, in order for each recipient, and returns a receipt for each message
   * and user. Check the `status` of each.
   */
  send(
    messages: readonly Message[] | Message<{ users: readonly string[] }>,
    options?: SendOptions,
  ): Promise<(Receipt | FailedReceipt)[]>;

  /**
   * Sends a stream as one message that grows, and resolves at its end. If it ends before the source, the source
   * is cancelled. A function is called once the message is open, with a signal to give to the model.
   *
   * Rejects if the source throws, if `signal` aborts, or if an append fails for good. It cancels the message first.
   */
  pipe(source: Source | ((signal: AbortSignal) => Source | PromiseLike<Source>), options: PipeOptions): Promise<Piped>;

  /** Returns a user's sessions and inbox. Give `details: false` if you call it often. */
  getUser(user: string, options?: Query<"getUser">): Result<"getUser">;
  /** Returns a page of a user's rooms, with unread counts and last messages. */
  getUserRooms(user: string, options?: Query<"getUserRooms">): Result<"getUserRooms">;
  /** Returns a page of a user's inbox, the oldest message first. */
  getMessages(user: string, options?: Query<"getMessages">): Result<"getMessages">;
  /** Closes all sessions of a user. */
  disconnect(user: string, options?: CallOptions): Result<"disconnect">;
  /** Removes the messages that are stored for a user. */
  clearInbox(user: string, options?: KeyedOptions): Result<"clearInbox">;
  /** Removes the messages and reactions that a user has sent. */
  removeSent(user: string, options?: KeyedOptions): Result<"removeSent">;
  /** Erases a user's memberships, inbox, sent messages and reactions. */
  eraseUser(user: string, options?: KeyedOptions): Result<"eraseUser">;

  /** Lists rooms, for operators. It asks all nodes. */
  listRooms(options?: Query<"listRooms">): Result<"listRooms">;
  /** Returns who is in a room now. */
  getRoom(room: string, options?: Query<"getRoom">): Result<"getRoom">;
  /** Returns a page of a room's messages, the oldest first. */
  getRoomMessages(room: string, options?: Query<"getRoomMessages">): Result<"getRoomMessages">;
  /** Returns a room's data. Fails with `not_found` if the room has no member. */
  getRoomData(room: string, options?: CallOptions): Result<"getRoomData">;
  /** Replaces these keys of a room's data; `null` removes one. The room needs a member. 8 KiB in all. */
  patchRoomData(room: string, data: Schemas["Data"], options?: KeyedOptions): Result<"patchRoomData">;
  /** Removes a room's messages. */
  clearRoom(room: string, options?: KeyedOptions): Result<"clearRoom">;
  /** Erases a room's messages, data and members. */
  eraseRoom(room: string, options?: KeyedOptions): Result<"eraseRoom">;

  /** Returns a page of a room's members. */
  getMembers(room: string, options?: Query<"getMembers">): Result<"getMembers">;
  /** Adds a member, or changes its rights or data. */
  addMember(room: string, user: string, member?: Schemas["MemberOptions"], options?: CallOptions): Result<"addMember">;
  /** Removes a member. Succeeds also if the user is none. */
  removeMember(room: string, user: string, options?: CallOptions): Result<"removeMember">;
  /** Adds and removes up to 1,000 members. */
  updateMembers(room: string, update: Schemas["MemberUpdate"], options?: CallOptions): Result<"updateMembers">;
  /** Changes a member's own settings. */
  patchPrefs(room: string, user: string, prefs: Schemas["PrefsPatch"], options?: KeyedOptions): Result<"patchPrefs">;

  /** Returns the cluster as one node sees it. */
  cluster(options?: CallOptions): Result<"cluster">;
  /** Bootstraps a new cluster without waiting for missing seeds. Retry until `cluster_id` is set. */
  bootstrap(options?: CallOptions): Result<"bootstrap">;
  /** Takes a node out of the cluster. Call it again until `state` is `gone`. */
  removeNode(member: string, options?: Query<"removeNode">): Result<"removeNode">;
  /** Erases removed data from the disks of all nodes. With much data, give it a longer `timeoutMs`. */
  compact(options?: CallOptions): Result<"compact">;
  /** Returns a page of a backup, as protobuf. */
  backup(options?: Query<"backup">): Promise<Uint8Array>;
  /** Takes a step of a restore. Both bodies are protobuf. */
  restore(step: Uint8Array, options?: CallOptions): Promise<Uint8Array>;
  /** Follows what happens to a user or in a room, until you leave the loop or the node ends it. It does not resume. */
  tail(options: Query<"tail">): Promise<AsyncIterable<Schemas["Activity"]>>;
  /** Returns the recent figures and the alerts of all nodes. */
  getStats(options?: Query<"getStats">): Result<"getStats">;
  /** Returns the settings of one node, and where the others differ. */
  getConfig(options?: CallOptions): Result<"getConfig">;
  /** Changes what the nodes log. */
  setLogFilter(body: { filter: string }, options?: Query<"setLogFilter">): Result<"setLogFilter">;
  /** Resolves as soon as one of the nodes is alive. */
  healthz(options?: CallOptions): Promise<string>;
  /** Resolves as soon as one of the nodes is ready. */
  readyz(options?: CallOptions): Promise<string>;
  /** Returns the metrics of one node, in the text format of Prometheus. */
  metrics(options?: CallOptions): Promise<string>;
}

/**
 * Creates a client of the HTTP API. Keep one for the whole process: it remembers which node works. It needs no closing.
 * @throws {RingpostError} if an option is invalid
 */
export declare function createBackend(options: BackendOptions): Backend;

/**
 * A string extends the text. An object is a new part, and needs a `body` that is a list. There a string extends the
 * `text` of the last part, or begins a part `{type: "text", text}` if the last one has none.
 */
export type Delta = string | object;
export type Source = AsyncIterable<Delta> | ReadableStream<Delta>;

export interface PipeOptions extends Pick<Message, "from" | "id" | "mentions" | "silent" | "notify">, SendOptions {
  to: Recipient;
  /** What the message begins with. Give `[]` for a list of parts. Default: `""`. */
  body?: string | readonly object[];
  /** How long the message stays open if this process dies: 1 to 3,600 s. Default: 60. */
  timeout_s?: number;
  /** How long deltas are joined. Default: 40. */
  joinMs?: number;
  /** How often a silent source causes an empty append, to keep the message open and notice Stop. Default: 1,000. */
  keepAliveMs?: number;
}

export interface Piped {
  /** The id of the message. */
  id: string;
  /**
   * - `done`: the message has all of the source.
   * - `cancelled`: somebody has pressed Stop.
   * - `too_large`: the message is full, or one part is larger than a message. It has what fitted, and was cancelled.
   * - `timed_out`: no append reached the cluster for `timeout_s`, or it may have lost one.
   * - `closed`: the message was edited, deleted, dropped, or completed by somebody else.
   */
  ended: "done" | "cancelled" | "too_large" | "timed_out" | "closed";
}

export interface TokenClaims {
  /** The user. */
  sub: string;
  /** Rights by the name of a room, or by a pattern with `*`. Members need none. */
  rooms?: Record<string, "r" | "w" | "rw">;
  /** Whom the user may see online (`r`) and send to (`w`). */
  users?: Record<string, "r" | "w" | "rw">;
  [claim: string]: unknown;
}

export interface TokenOptions {
  /** How long the token is valid, unless the claims have `exp`. Default: 3,600. */
  expiresInS?: number;
  /** Default: `HS256`. */
  alg?: string;
  /** Names the key among those of `--jwt-keys`. */
  kid?: string;
}

/**
 * Returns a token with which a client logs in. Needs the package `jose`.
 * @param key the text of `--jwt-secret-file`, at least 32 bytes. With an `alg` like ES256, a private key (PKCS #8)
 */
export declare function signToken(claims: TokenClaims, key: string, options?: TokenOptions): Promise<string>;

export type WebhookEvent = WebhookSchemas["Event"];
export type Question = WebhookSchemas["Question"];
/** The answer to a question with this action. Send it as JSON, with status 200. */
export type Answer<Action extends Question["action"] = Question["action"]> =
  Action extends "check" | "connect" | "call"
    ? WebhookSchemas[`${Capitalize<Action>}Answer`]
    : WebhookSchemas["AccessAnswer"];

type AnyHeaders = Headers | Record<string, string | string[] | undefined>;
/** A `Request` or a request of `node:http` whose body is unread, or the headers with the body as it came. */
export type SignedRequest =
  | Request
  | (AsyncIterable<Uint8Array> & { headers: AnyHeaders })
  | { headers: AnyHeaders; body: string | Uint8Array | ArrayBuffer };

/**
 * Returns the events of a request to `--webhook-url`. Needs the package `standardwebhooks`. Rejects with the code
 * `unauthorized` if no secret has signed it, its time is 5 minutes off, or it is no list of events of at most 16 MiB.
 * @param secrets the text of `--webhook-secret-file`; several while you replace it
 */
export declare function verifyEvents(request: SignedRequest, secrets: Secrets): Promise<WebhookEvent[]>;

/** Returns the question of a request to `--access-url`. Otherwise like `verifyEvents`. */
export declare function verifyQuestion(request: SignedRequest, secrets: Secrets): Promise<Question>;

export type Secrets = string | readonly string[];
