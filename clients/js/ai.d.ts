// The public types of `ringpost/ai`, the page's half of an assistant. The type check compares the sources with them.

import type { UseChatHelpers } from "@ai-sdk/react";
import type { ChatTransport, HttpChatTransportInitOptions, UIMessage } from "ai";
import type { OpenConversation } from "./react.js";

export { originOf, textOf, type Origin } from "./ai-backend.js";

/** The options of the AI SDK's `DefaultChatTransport`, which may be written inline, and these. */
export interface RoomTransportOptions
  extends Omit<HttpChatTransportInitOptions<UIMessage>, "prepareReconnectToStreamRequest"> {
  /** The sender whose messages have the role `assistant`, as in `respond`. Default: `assistant`. */
  assistant?: string;
  /** Number of stored messages at the start, and for each `loadOlder`. Default: 50. */
  pageSize?: number;
}

/** Sends the AI SDK's standard request, and uses the room to resume and stop. Serves one chat. */
export interface RoomTransport extends ChatTransport<UIMessage> {
  readonly room: string;
}

/** Returns the transport for `useChat({ id: room, transport })`. It needs a `RingpostProvider`, and `useRoomSync`. */
export declare function useRoomTransport(room: string, options?: RoomTransportOptions): RoomTransport;

export interface RoomSyncOptions {
  /** Mark the room as read while the page is visible, so that a user who watches gets no push. Default: true. */
  markRead?: boolean;
}

/**
 * Merges the room into the messages of `useChat`: its history, an answer under way, and what other devices and
 * people write. It also makes `chat.stop()` stop the model, which leaving the page does not. Call it in the component
 * that calls `useChat`.
 *
 * Returns the conversation, for `status`, `loadOlder`, `members` and the like. Its `send("text")` writes to the room
 * without asking the model. It does not change while an answer only grows, so that the `throttle` of `useChat` holds.
 */
export declare function useRoomSync<Message extends UIMessage>(
  chat: UseChatHelpers<Message>,
  transport: RoomTransport,
  options?: RoomSyncOptions,
): OpenConversation;

/** The part of assistant-ui's `AssistantRuntime` that `useAssistantUiSync` uses. */
export interface AssistantUiRuntime {
  readonly thread: {
    subscribe(callback: () => void): () => void;
    getState(): { readonly isRunning: boolean };
    exportExternalState(): any;
    importExternalState(state: any): void;
  };
}

/**
 * `useRoomSync` for the runtime of assistant-ui's `useAISDKRuntime`. It also fills the branch
 * picker from the room, and keeps frontend tools from running on pages that did not request them.
 */
export declare function useAssistantUiSync<Message extends UIMessage>(
  chat: UseChatHelpers<Message>,
  transport: RoomTransport,
  runtime: AssistantUiRuntime,
  options?: RoomSyncOptions,
): OpenConversation;
