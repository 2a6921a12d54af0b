// The public types of `ringpost/storage`. The type check compares the sources with them.

import type { Conversation, MessageRef, Receipt } from "./index.js";
import type { ChatSnapshot, SentMessage, UnsentMessage } from "./live.js";

export type SavedChat = Pick<ChatSnapshot, "hasOlder" | "members" | "memberCount"> & { messages: readonly SentMessage[] };
export type SavedError = { code: string; message: string; definite: boolean };
export type SavedMessage = Omit<UnsentMessage, "error"> & { type?: undefined; error?: SavedError };
type SavedChange = Pick<UnsentMessage, "from" | "id" | "to" | "ts">;
export type SavedReaction = SavedChange & {
  type: "react";
  target: MessageRef;
  name: string;
  on: boolean;
  /** The time of the first attempt that a node may have accepted. */
  firstSentAt?: number;
};
/** Deletes the discarded message with the id `target`, in case a node has received it. */
export type SavedDiscard = SavedChange & { type: "delete"; target: string };
/** A record of the outbox. It is JSON, and a storage keeps it unchanged under its `id`. */
export type SavedOperation = SavedMessage | SavedReaction | SavedDiscard;
/** The node's response to an operation. */
export type Outcome = { receipt?: Receipt; error?: SavedError };

/**
 * What one user's live lists keep over a reload. Only `conversations` calls these functions; implement them for a platform
 * without IndexedDB. None may throw or reject.
 */
export interface Storage {
  /** Whose data this is. If the client connects as another user, the lists drop what they have loaded, and leave the storage alone. */
  readonly user: string;
  loadList(): Promise<readonly Conversation[] | undefined>;
  loadChat(room: string): Promise<SavedChat | undefined>;
  loadOutbox(): Promise<SavedOperation[]>;
  /** These two are called for each change, so they should write only from time to time. */
  saveList(rooms: readonly Conversation[]): void;
  saveChat(room: string, chat: SavedChat): void;
  saveUnsent(operation: SavedOperation): void;
  dropUnsent(id: string, outcome?: Outcome): void;
  /**
   * Calls the listener with the arguments of each `dropUnsent` in another tab, and without an id
   * after a logout. Returns a function that removes the listener.
   */
  onDropped(listener: (id?: string, outcome?: Outcome) => void): () => void;
  /** The same for `saveUnsent`. Without it, a tab finds the others' operations when it connects. */
  onSaved?(listener: (operation: SavedOperation) => void): () => void;
}

export interface IndexedStorageOptions {
  /** The user who is logged in. A page must know it without a connection. */
  user: string;
  /** Tells apart applications or clusters of one origin. Default: `ringpost`. */
  name?: string;
  /** Called if IndexedDB is absent, forbidden or full. The lists then work on, but may not survive a reload. */
  onError?: (error: unknown) => void;
}

export interface IndexedStorage extends Storage {
  /**
   * Deletes the user's database. All tabs drop their unsent messages and stop saving. Call it at
   * logout, on any storage with the same `user` and `name`. It also empties the outboxes that this
   * page keeps in memory for the user's lists without a storage, and needs no IndexedDB for that.
   */
  clear(): Promise<void>;
}

/** Returns a storage in the browser's IndexedDB, with a database for each user. */
export declare function indexedStorage(options: IndexedStorageOptions): IndexedStorage;
