// Keeps a user's unsent messages and last lists in IndexedDB, for `ringpost/live`. README.md describes it.
//
// All tabs of a user share one database. Each operation of the outbox is a separate record, so tabs
// do not overwrite each other's, and each write is broadcast. Of the lists, the last write wins.

import { clearOutboxes } from "./live/memory.js";

/** The lists are only a cache: they are dropped if the disk is full. The messages in the outbox exist nowhere else. */
const [OUTBOX, LISTS] = ["outbox", "lists"];
/** The version of the records. A tab with an older one stops saving when another tab upgrades the database. */
const VERSION = 2;
/** The key of the list of conversations. That of a chat is the name of its room, which is never empty. */
const LIST = "";
/** Lists are written at most once in this time, and when the page is hidden. */
const SAVE_MS = 1_000;
/** Only the chats that were saved last are kept, each with its latest messages. */
const CHATS_MAX = 20;
const MESSAGES_MAX = 50;
const ROOMS_MAX = 1_000;
/** Maximum length of the messages of a chat or of the rooms of the list, as JSON. The oldest are left out. */
const CHARACTERS_MAX = 1024 * 1024;

/**
 * What tabs tell each other: an operation was saved or dropped, or the user has logged out.
 * @typedef {{
 *   saved?: import("../storage.d.ts").SavedOperation,
 *   dropped?: string, outcome?: import("../storage.d.ts").Outcome, isCleared?: boolean,
 * }} Change
 */

/** Returns the first items, as many as fit into a record. @template T @param {readonly T[]} items @param {number} max */
function first(items, max) {
  let length = 0;
  return items.slice(0, max).filter((item) => (length += JSON.stringify(item).length) <= CHARACTERS_MAX);
}

/** @type {typeof import("../storage.d.ts").indexedStorage} */
export function indexedStorage({ user, name = "ringpost", onError }) {
  const title = JSON.stringify([name, user]);
  const report = (/** @type {unknown} */ error) => void onError?.(error);
  /** Opened at the first use, so that a server can render a page that makes a storage. @type {Promise<IDBDatabase | void> | undefined} */
  let opening;
  /** The database is deleted or upgraded, by this tab or another. It is not opened again. */
  let hasEnded = false;
  /** Lists that wait to be written, by key. Each function makes the value. @type {Map<string, () => unknown>} */
  const unsaved = new Map();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  /** @type {Set<(change: Change) => void>} */
  const listeners = new Set();
  /** Open while there are listeners. @type {BroadcastChannel | undefined} */
  let channel;

  // Node has channels but no tabs, and an open channel would keep its process alive.
  const openChannel = () =>
    globalThis.indexedDB && globalThis.BroadcastChannel && new BroadcastChannel(title);

  /** @param {Change} change */
  function receive(change) {
    if (change.isCleared) end();
    for (const listener of listeners) listener(change);
  }

  /** Reports a change to all listeners, in this tab and in the others. @param {Change} change */
  function broadcast(change) {
    const sender = channel ?? openChannel();
    sender?.postMessage(change);
    if (sender !== channel) sender?.close();
    receive(change);
  }

  /** @param {(change: Change) => void} listener */
  function listen(listener) {
    channel ??= openChannel();
    if (channel) channel.onmessage = ({ data }) => receive(data);
    listeners.add(listener);
    return () => {
      if (!listeners.delete(listener) || listeners.size) return;
      channel?.close();
      channel = undefined;
    };
  }

  function end() {
    hasEnded = true;
    unsaved.clear();
  }

  /** @returns {Promise<IDBDatabase>} */
  function open() {
    return new Promise((resolve, reject) => {
      const request = indexedDB.open(title, VERSION);
      request.onupgradeneeded = ({ oldVersion }) => {
        // Version 1 has the same stores, but its tabs would take any operation for a message.
        if (oldVersion) return;
        request.result.createObjectStore(OUTBOX);
        request.result.createObjectStore(LISTS).createIndex("savedAt", "savedAt");
      };
      request.onerror = () => reject(request.error);
      request.onsuccess = () => {
        request.result.onversionchange = () => {
          end();
          request.result.close();
        };
        resolve(request.result);
      };
    });
  }

  /**
   * Runs a transaction, and returns the result of the request that `use` returns. Transactions run in the order of the calls.
   * @param {string} store @param {IDBTransactionMode} mode @param {(store: IDBObjectStore) => IDBRequest | void} use
   */
  async function transact(store, mode, use) {
    const database = hasEnded ? undefined : await (opening ??= open().catch(report));
    if (!database || hasEnded) return;
    return new Promise((resolve, reject) => {
      const transaction = database.transaction(store, mode);
      const request = use(transaction.objectStore(store));
      transaction.oncomplete = () => resolve(request?.result);
      transaction.onabort = () => reject(transaction.error);
    });
  }

  /** @param {string} key */
  async function load(key) {
    const waiting = unsaved.get(key);
    return waiting ? waiting() : (await transact(LISTS, "readonly", (lists) => lists.get(key)).catch(report))?.value;
  }

  /** @param {string} key @param {() => unknown} make */
  function save(key, make) {
    if (hasEnded) return;
    unsaved.set(key, make);
    timer ??= setTimeout(flush, SAVE_MS);
    globalThis.document?.addEventListener("visibilitychange", flush);
  }

  function flush() {
    const values = new Map([...unsaved].map(([key, make]) => [key, make()]));
    unsaved.clear();
    clearTimeout(timer);
    timer = undefined;
    globalThis.document?.removeEventListener("visibilitychange", flush);
    transact(LISTS, "readwrite", (lists) => {
      for (const [key, value] of values) lists.put({ value, savedAt: Date.now() }, key);
      const [keys, list] = [lists.index("savedAt").getAllKeys(), lists.get(LIST)];
      list.onsuccess = () => {
        // The messages of a room go when it leaves the list: the user may have been removed from it.
        const rooms = new Set(list.result?.value.map((/** @type {{room: string}} */ { room }) => room));
        const kept = keys.result.filter((key) => key !== LIST && (!list.result || rooms.has(key))).slice(-CHATS_MAX);
        for (const key of keys.result) if (key !== LIST && !kept.includes(key)) lists.delete(key);
      };
    }).catch(report);
  }

  /** The ids of the messages that are being saved, each with its latest form. @type {Map<string, object>} */
  const saving = new Map();

  return {
    user,
    loadList: () => load(LIST),
    loadChat: load,
    loadOutbox: async () => (await transact(OUTBOX, "readonly", (outbox) => outbox.getAll()).catch(report)) ?? [],
    saveList: (rooms) => save(LIST, () => first(rooms, ROOMS_MAX)),

    saveChat(room, chat) {
      save(room, () => {
        const messages = first([...chat.messages].reverse(), MESSAGES_MAX).reverse();
        return { ...chat, messages, hasOlder: chat.hasOlder || messages.length < chat.messages.length };
      });
    },

    saveUnsent(message) {
      // After a logout, the other tabs may already belong to the next login.
      if (hasEnded) return;
      const { id } = message;
      const put = () => transact(OUTBOX, "readwrite", (outbox) => outbox.put(message, id));
      saving.set(id, message);
      put()
        .catch(async () => {
          await transact(LISTS, "readwrite", (lists) => lists.clear());
          // A message that was dropped meanwhile must not come back.
          if (saving.get(id) === message) await put();
        })
        .catch(report)
        .finally(() => saving.get(id) === message && saving.delete(id));
      broadcast({ saved: message });
    },

    dropUnsent(id, outcome) {
      saving.delete(id);
      transact(OUTBOX, "readwrite", (outbox) => outbox.delete(id)).catch(report);
      broadcast({ dropped: id, outcome });
    },

    onSaved: (listener) => listen(({ saved }) => saved && listener(saved)),
    onDropped: (listener) => listen(({ saved, dropped, outcome }) => saved || listener(dropped, outcome)),

    async clear() {
      clearOutboxes(user);
      broadcast({ isCleared: true });
      if (!globalThis.indexedDB) return;
      const request = indexedDB.deleteDatabase(title);
      await new Promise((resolve, reject) => {
        request.onsuccess = resolve;
        request.onerror = () => reject(request.error);
      });
    },
  };
}
