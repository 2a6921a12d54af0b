// Public types of `ringpost/storage`. The sources are type-checked against this file.

import type { Conversation, MessageRef, Receipt } from "./index.js";
import type { ChatSnapshot, SentMessage, UnsentMessage } from "./live.js";

export type SavedChat = Pick<ChatSnapshot, "hasOlder" | "members" | "memberCount"> & {
  messages: readonly SentMessage[];
};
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
/** Deletes the discarded message with ID `target`, in case a node has already received it. */
export type SavedDiscard = SavedChange & { type: "delete"; target: string };
/** An outbox record. It is plain JSON, which a storage must keep unchanged under its `id`. */
export type SavedOperation = SavedMessage | SavedReaction | SavedDiscard;
/** The node's response to an operation. */
export type Outcome = { receipt?: Receipt; error?: SavedError };

/**
 * Persists one user's live lists across page reloads. Implement this interface on platforms without
 * IndexedDB. Its methods are called only by `conversations`, and must not throw or reject.
 */
export interface Storage {
  /**
   * The user who owns the data. If the client connects as a different user, the lists discard what
   * they loaded and stop using the storage.
   */
  readonly user: string;
  loadList(): Promise<readonly Conversation[] | undefined>;
  loadChat(room: string): Promise<SavedChat | undefined>;
  loadOutbox(): Promise<SavedOperation[]>;
  /** `saveList` and `saveChat` are called on every change, so they should throttle their writes. */
  saveList(rooms: readonly Conversation[]): void;
  saveChat(room: string, chat: SavedChat): void;
  saveUnsent(operation: SavedOperation): void;
  dropUnsent(id: string, outcome?: Outcome): void;
  /**
   * Calls the listener whenever another tab calls `dropUnsent`, with the same arguments, and with
   * no ID after a logout. Returns a function that removes the listener.
   */
  onDropped(listener: (id?: string, outcome?: Outcome) => void): () => void;
  /**
   * Like `onDropped`, but for `saveUnsent`. If not implemented, a tab discovers other tabs'
   * operations when it connects.
   */
  onSaved?(listener: (operation: SavedOperation) => void): () => void;
  /**
   * Calls the listener when saved operations may have been lost, for example because the browser
   * cleared the site's data. The outbox then saves all of its operations again.
   */
  onLost?(listener: () => void): () => void;
}

export interface IndexedStorageOptions {
  /** The logged-in user. The app must be able to determine this while offline. */
  user: string;
  /** Distinguishes applications or clusters that share an origin. Default: `ringpost`. */
  name?: string;
  /**
   * Called if IndexedDB is unavailable, blocked or full. The lists keep working, but may not
   * survive a reload.
   */
  onError?: (error: unknown) => void;
}

export interface IndexedStorage extends Storage {
  /**
   * Deletes the user's database. All tabs drop their unsent messages and stop saving. Call it on
   * logout, on any storage with the same `user` and `name`.
   *
   * It also clears the user's in-memory outboxes in this tab, which lists without a storage use.
   * That part works without IndexedDB.
   */
  clear(): Promise<void>;
}

/** Creates a storage backed by IndexedDB, with a separate database for each user. */
export declare function indexedStorage(options: IndexedStorageOptions): IndexedStorage;
