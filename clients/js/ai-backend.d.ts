// The public types of `ringpost/ai/backend`, which needs no React. The type check compares the sources with them.

import type { FileUIPart, UIMessage, UIMessageChunk } from "ai";
import type { Backend } from "./backend.js";

/** What the room knows of a `UIMessage`. No member can forge it. */
export interface Origin {
  /** The sender. Each person's message has the role `user`. */
  from: string;
  /** The id in the room. An answer that went on after an approval is several messages there; this is the last. */
  id: string;
  /** When it began, in milliseconds since the Unix epoch. */
  ts: number;
  /** Missing if it is complete. `cancelled`: stopped. `timed_out`: its backend is gone. `failed`: see `errorText`. */
  state?: "open" | "cancelled" | "timed_out" | "failed" | "edited";
  errorText?: string;
  /** Of an answer: the user who has asked. Nobody else may approve its tool calls, or give their output. */
  askedBy?: string;
}

/**
 * Returns the origin of a message from `useChat`, `respond` or `loadMessages`. Returns `undefined`
 * for a copy, for a message that the room lacks, and while `useChat` is streaming into it.
 */
export declare function originOf(message: UIMessage): Origin | undefined;

/** Returns the text of a stored body, without reasoning and tools. Empty if it has none, or is of an unknown form. */
export declare function textOf(body: unknown): string;

/**
 * Returns the text of a message in a room, or that of an event of the webhook `unread`. If the body is `truncated`,
 * it reads the whole message, and rejects if that fails. The text is empty if the message is gone by then, or has
 * none, such as a file, a request for approval, or an answer that has failed.
 */
export declare function loadText(
  backend: Backend,
  message: { from: string; id: string; message_id?: string; stream: string; body?: unknown; truncated?: boolean },
): Promise<string>;

export interface HistoryOptions {
  /** Read with this user's permissions, and omit what is hidden from them. */
  user?: string;
  /** The sender of the answers. No user may get a token for this name. Default: `assistant`. */
  assistant?: string;
  /** How many of the room's latest messages are read. Default: 100. */
  messagesMax?: number;
  /**
   * Whether the model gets a file with this `http` or `https` URL, which a member has chosen. The AI SDK may download
   * it into this process, so accept only your own uploads. Default: none; only `data:` URLs pass.
   */
  allowFile?: (url: URL) => boolean;
}

/** Returns a room's latest messages, ready for `convertToModelMessages`: each tool call has a result. */
export declare function loadMessages(backend: Backend, room: string, options?: HistoryOptions): Promise<UIMessage[]>;

export type Chunks = ReadableStream<UIMessageChunk> | AsyncIterable<UIMessageChunk>;

export interface CopyOptions {
  /** Stores a file that is too large for the room, and returns its URL for other devices. */
  upload?: (file: FileUIPart) => string | PromiseLike<string>;
  /** The nodes' `--max-message-bytes`. Default: 64 KiB. */
  messageBytesMax?: number;
  /** The nodes' `--max-open-message-bytes`. Default: 512 KiB. */
  responseBytesMax?: number;
  /** Receives errors from the stream, and failures of Ringpost. Default: `console.error`. */
  onError?: (error: unknown) => void;
}

export interface RelayOptions extends CopyOptions {
  /** The chat's room. */
  room: string;
  /** The authenticated user, whose permissions apply. */
  user: string;
  /** The parsed request body, with either `messages` or `message`. It is validated here. */
  body: unknown;
  /** The sender of the responses. Never issue a token for this name. Default: `assistant`. */
  assistant?: string;
  /**
   * Receives a promise that resolves once the copy is complete, and never rejects. Use it to keep
   * the process alive after the browser has disconnected.
   */
  waitUntil?: (ended: Promise<void>) => void;
  /** Seconds after this process dies until its response is `timed_out`, 1-3,600. Default: 10. */
  timeoutS?: number;
  /**
   * If no node accepts connections, or the room has no quorum or owner, run the route without any
   * checks and without a copy, instead of responding with 503. Set this only if your route
   * authorizes its requests. It does not apply to approvals. Default: false.
   */
  runIfUnavailable?: boolean;
}

/**
 * Returns `stream` as an HTTP response, and copies the turn into a room.
 *
 * `stream` is the AI SDK's chunks, or a response that contains them. If it is a function, it is
 * called once the user's message has been accepted, and its signal is aborted by Stop. Whatever it
 * throws is rethrown.
 *
 * A rejection has one of these statuses, and a text that becomes the `error` of `useChat`:
 * 400 (malformed), 403 (not allowed), 409 (a duplicate), 413 (too large), 429 (over a quota) or
 * 503 (the checks could not be completed).
 */
export declare function relay(
  backend: Backend,
  options: RelayOptions,
  stream:
    | Chunks
    | Response
    | ((abortSignal: AbortSignal) => Chunks | Response | PromiseLike<Chunks | Response>),
): Promise<Response>;

export interface RespondOptions
  extends Omit<RelayOptions, "runIfUnavailable">,
    Omit<HistoryOptions, "user"> {
  /**
   * Calls the model, at most once per turn. `messages` come from the room, and Stop aborts
   * `abortSignal`. If this is omitted, the user's message is stored without a response.
   */
  answer?: (turn: {
    messages: UIMessage[];
    abortSignal: AbortSignal;
  }) => Chunks | PromiseLike<Chunks>;
}

/**
 * Like `relay`, but builds the prompt from the room, for apps that have no database. It also fails
 * with 409 if the request contradicts the room.
 */
export declare function respond(backend: Backend, options: RespondOptions): Promise<Response>;
