// The public types of `ringpost/react`. The type check compares the sources with them.

import type { ReactElement, ReactNode } from "react";
import type { Client, Options } from "./index.js";
import type { Chat, ChatOptions, ChatSnapshot, ListSnapshot } from "./live.js";
import type { Storage } from "./storage.js";

/**
 * The options of `connect`, with `catchUp` off by default. A new `url` makes a new client. A new
 * `token` string does so only if there is no `user`, or the current client cannot use it. Functions
 * may be written inline: the latest `token` is called. All else is read when a client is made.
 */
export interface RingpostProviderProps extends Options {
  /**
   * Who is logged in. A change makes a new client and mounts the children again, so that nothing of the former user
   * stays on the screen. With `token` or `tokenless` it is not sent to the node, and must be the
   * user that the node names.
   */
  user?: string;
  /**
   * Returns the storage for a new client: see `ringpost/storage`. It is never called on a server.
   * Unmounting keeps its data, so call its `clear` at logout.
   */
  storage?: () => Storage;
  children?: ReactNode;
}

/** Keeps one client and its live lists for the hooks below it. It connects when it is mounted, so never on a server. */
export declare function RingpostProvider(props: RingpostProviderProps): ReactElement;

/**
 * Returns the client, and renders again when its `state`, `user` or `error` changes. `undefined` on a server and
 * before the provider is mounted. Like all these hooks, it throws without a `RingpostProvider` above it.
 */
export declare function useClient<Body = any>(): Client<Body> | undefined;

/** Returns the user's conversations. On a server and in hydration the status is `loading`. */
export declare function useConversations<Body = any>(): ListSnapshot<Body>;

/** The snapshot of a chat with its functions. These stay the same until the room or the client changes. */
export type OpenConversation<Body = any> = ChatSnapshot<Body> & Omit<Chat<Body>, "snapshot" | "subscribe" | "close">;

export interface ConversationOptions extends ChatOptions {
  /**
   * Mark the room as read while the page is visible, and when the user comes back to it. If the last message still
   * grows, this waits for its end. Default: false.
   */
  markRead?: boolean;
}

/** Follows a conversation. It is `loading` and empty on a server, in hydration, and at once when `room` changes. */
export declare function useConversation<Body = any>(
  room: string,
  options?: ConversationOptions,
): OpenConversation<Body>;
