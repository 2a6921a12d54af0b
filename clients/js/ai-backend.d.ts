// The public types of `ringpost/ai/backend`, which needs no React. The type check compares the sources with them.

import type { UIMessage, UIMessageChunk } from "ai";
import type { Backend } from "./backend.js";

/** What the room knows of a `UIMessage`. It is in `metadata.ringpost`, where no member can forge it. */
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

/** Returns where a message is from, or `undefined` for a question that the room does not have yet. */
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

/** What the transport posts, beside the fields of your own `body`. */
export interface TurnRequest {
  /** The room. */
  id: string;
  /** The same for each repeat of this request. */
  requestId: string;
  trigger: "submit-message" | "regenerate-message";
  /** The question; or the tool calls of the answer that is to go on, with the user's approvals and outputs. */
  message: UIMessage;
}

export type Chunks = ReadableStream<UIMessageChunk> | AsyncIterable<UIMessageChunk>;

export interface RespondOptions extends HistoryOptions {
  /** The user, by your own login. It must be a member of the room who may write. */
  user: string;
  /** The parsed body of the POST, a `TurnRequest`. It is checked here. */
  body: unknown;
  /**
   * Calls the model, at most once for a turn. `messages` are from the room; `abortSignal` is aborted by Stop. Without
   * this function the question is stored and gets no answer, for example after a person has taken over.
   */
  answer?: (turn: { messages: UIMessage[]; abortSignal: AbortSignal }) => Chunks | PromiseLike<Chunks>;
  /** Gets a promise of the answer's end, which never rejects. For hosts that end a function with its response. */
  waitUntil?: (ended: Promise<void>) => void;
  /** Gets what `answer` throws, and the failures of calls to Ringpost. Default: `console.error`. */
  onError?: (error: unknown) => void;
  /** Seconds after this process has died until its answer is `timed_out`, 1 to 3,600. Default: 60. */
  timeoutS?: number;
}

/**
 * Handles a POST of the transport: stores the question, opens the answer, and resolves while the model writes on.
 *
 * A refusal has a text, which becomes the `error` of `useChat`. 400: malformed. 403: the user may not do this. 409: the
 * chat has moved on. 413: the question or a tool's output is over `--max-message-bytes`. 503: Ringpost has failed.
 */
export declare function respond(backend: Backend, options: RespondOptions): Promise<Response>;
