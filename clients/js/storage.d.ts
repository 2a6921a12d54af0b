// The public types of `ringpost/storage`. The type check compares the sources with them.

import type { Conversation } from "./index.js";
import type { ChatSnapshot, SentMessage, UnsentMessage } from "./live.js";

export type SavedChat = Pick<ChatSnapshot, "hasOlder" | "members" | "memberCount"> & { messages: readonly SentMessage[] };
export type SavedMessage = Omit<UnsentMessage, "error"> & { error?: { code: string; message: string; definite: boolean } };

/**
 * What one user's live lists keep over a reload. Only `conversations` calls these functions; implement them for a platform
 * without IndexedDB. None may throw or reject.
 */
export interface Storage {
  /** Whose data this is. If the client connects as another user, the lists drop what they have loaded, and leave the storage alone. */
  readonly user: string;
  loadList(): Promise<readonly Conversation[] | undefined>;
  loadChat(room: string): Promise<SavedChat | undefined>;
  loadOutbox(): Promise<SavedMessage[]>;
  /** These two are called for each change, so they should write only from time to time. */
  saveList(rooms: readonly Conversation[]): void;
  saveChat(room: string, chat: SavedChat): void;
  saveUnsent(message: SavedMessage): void;
  dropUnsent(id: string): void;
  /** Calls the listener when another tab has dropped an unsent message. Returns a function that removes it. */
  onDropped(listener: (id: string) => void): () => void;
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
  /** Deletes all that is kept for the user, and ends the saving in all tabs. Call it when the user logs out. */
  clear(): Promise<void>;
}

/** Returns a storage in the browser's IndexedDB, with a database for each user. */
export declare function indexedStorage(options: IndexedStorageOptions): IndexedStorage;
