// Public types of `ringpost/react`. The sources are type-checked against this file.

import type { ReactElement, ReactNode } from "react";
import type { Client, Options } from "./index.js";
import type { Chat, ChatOptions, ChatSnapshot, ListSnapshot } from "./live.js";
import type { Storage } from "./storage.js";

/**
 * The options of `connect`, except that `catchUp` defaults to `false`.
 *
 * Changing `url` creates a new client. Changing a string `token` does so only if `user` is not set
 * or the current client cannot use the new token. Functions can be written inline, because the
 * latest `token` function is always the one called. All other props are read when a client is
 * created.
 */
export interface RingpostProviderProps extends Options {
  /**
   * The logged-in user. Changing it creates a new client and remounts the children, so that none of
   * the previous user's data stays on screen. With `token` or `tokenless`, it is not sent to the
   * node, and must match the user that the node authenticates.
   */
  user?: string;
  /**
   * Creates the storage for a new client (see `ringpost/storage`). Never called during server
   * rendering. Unmounting keeps the stored data, so call the storage's `clear` on logout.
   */
  storage?: () => Storage;
  children?: ReactNode;
}

/**
 * Provides a client and its live lists to the hooks below it. It connects on mount, and therefore
 * never during server rendering.
 */
export declare function RingpostProvider(props: RingpostProviderProps): ReactElement;

/**
 * Returns the client, and re-renders when its `state`, `user` or `error` changes. Returns
 * `undefined` during server rendering and until the provider has mounted.
 *
 * Like all Ringpost hooks, it throws if used outside a `RingpostProvider`.
 */
export declare function useClient<Body = any>(): Client<Body> | undefined;

/**
 * Returns the user's conversations. The status is `loading` during server rendering and hydration.
 */
export declare function useConversations<Body = any>(): ListSnapshot<Body>;

/** A chat's snapshot and functions. The functions are stable until the room or client changes. */
export type OpenConversation<Body = any> = ChatSnapshot<Body> &
  Omit<Chat<Body>, "snapshot" | "subscribe" | "close">;

export interface ConversationOptions extends ChatOptions {
  /**
   * Mark the room as read while the page is visible, and whenever it becomes visible again. If the
   * last message is still open, waits until it ends. Default: false.
   */
  markRead?: boolean;
}

/**
 * Subscribes to a conversation. The result is empty and `loading` during server rendering, during
 * hydration, and immediately after `room` changes.
 */
export declare function useConversation<Body = any>(
  room: string,
  options?: ConversationOptions,
): OpenConversation<Body>;
