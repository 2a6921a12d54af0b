// Persists a user's outbox and cached lists in IndexedDB, for `ringpost/live`. See README.md for
// usage.
//
// All of a user's tabs share one database. Each outbox operation is a separate record, so that tabs
// do not overwrite each other's operations, and every outbox write is broadcast to the other tabs.
// For the cached lists, the last write wins.
//
// The browser can close the connection at any time, with or without a `close` event: when site data
// is cleared, after a disk error, or when Safari loses its database process. The next transaction
// then reopens it, and the outbox saves its operations again if they may be missing.

import { clearOutboxes } from "./live/memory.js";

/** Object store for unsent operations, which exist nowhere else. */
const OUTBOX = "outbox";
/** Object store for cached lists, which are dropped if the disk is full. */
const LISTS = "lists";
/**
 * Schema version. A tab on an older version stops saving once another tab upgrades the database.
 */
const VERSION = 2;
/** Key of the room list. Chats are keyed by room name, which is never empty. */
const LIST = "";
/** Lists are written at most once per interval, and whenever the page is hidden. */
const SAVE_MS = 1_000;
/** Only the most recently saved chats are kept, each with its latest messages. */
const CHATS_MAX = 20;
const MESSAGES_MAX = 50;
const ROOMS_MAX = 1_000;
/** Maximum JSON length of a chat's messages or of the room list. The oldest items are omitted. */
const CHARACTERS_MAX = 1024 * 1024;

/**
 * A cross-tab notification that an operation was saved or dropped, or that the user logged out.
 * `isLost` stays within this tab, and means that the database may lack saved operations.
 * @typedef {{
 *   saved?: import("../storage.d.ts").SavedOperation,
 *   dropped?: string,
 *   outcome?: import("../storage.d.ts").Outcome,
 *   isCleared?: boolean,
 *   isLost?: boolean,
 * }} Change
 */

/**
 * Returns the longest prefix of `items` that fits in a record.
 * @template T
 * @param {readonly T[]} items
 * @param {number} max
 */
function fitting(items, max) {
  let length = 0;
  return items
    .slice(0, max)
    .filter((item) => (length += JSON.stringify(item).length) <= CHARACTERS_MAX);
}

/**
 * Upgrades a room or a member that 0.5.0 saved, when `permissions` was called `rights`.
 * @param {any} saved
 */
const upgraded = ({ rights, ...saved }) => (rights ? { ...saved, permissions: rights } : saved);

/** @type {typeof import("../storage.d.ts").indexedStorage} */
export function indexedStorage({ user, name = "ringpost", onError }) {
  const databaseName = JSON.stringify([name, user]);
  const report = (/** @type {unknown} */ error) => void onError?.(error);
  /**
   * Opened lazily, so that creating a storage is safe during server rendering.
   * @type {Promise<IDBDatabase | void> | undefined}
   */
  let opening;
  /** Set once any tab deletes the database, as on logout. It is never reopened. */
  let isClosed = false;
  /** The last attempt to open the database failed, and was reported. */
  let isUnavailable = false;
  /**
   * Lists waiting to be written, by key. Values are computed lazily.
   * @type {Map<string, () => unknown>}
   */
  const unsaved = new Map();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  /** @type {Set<(change: Change) => void>} */
  const listeners = new Set();
  /**
   * Open while there are listeners.
   * @type {BroadcastChannel | undefined}
   */
  let channel;

  // Node has `BroadcastChannel` but no tabs, and an open channel would keep the process alive.
  const openChannel = () =>
    globalThis.indexedDB && globalThis.BroadcastChannel && new BroadcastChannel(databaseName);

  /** @param {Change} change */
  function receive(change) {
    if (change.isCleared) end();
    for (const listener of listeners) listener(change);
  }

  /**
   * Notifies the listeners in this tab and all others.
   * @param {Change} change
   */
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
    isClosed = true;
    unsaved.clear();
  }

  /** @returns {Promise<IDBDatabase>} */
  function open() {
    return new Promise((resolve, reject) => {
      const request = indexedDB.open(databaseName, VERSION);
      let isLost = isUnavailable;
      request.onupgradeneeded = ({ oldVersion }) => {
        // Version 1 has the same stores. The bump only locks out old tabs, which would treat every
        // operation as a message.
        if (oldVersion) return;
        isLost = true;
        request.result.createObjectStore(OUTBOX);
        request.result.createObjectStore(LISTS).createIndex("savedAt", "savedAt");
      };
      request.onerror = () => reject(request.error);
      request.onsuccess = () => {
        const database = request.result;
        database.onclose = () => receive({ isLost: true });
        database.onversionchange = ({ newVersion }) => {
          if (!newVersion) end();
          database.close();
        };
        isUnavailable = false;
        resolve(database);
        if (isLost) receive({ isLost });
      };
    });
  }

  /** @param {unknown} error */
  function onOpenFailed(error) {
    opening = undefined;
    if (!isUnavailable) report(error);
    isUnavailable = true;
  }

  /**
   * Runs a transaction and returns the result of the request that `use` returns. Transactions run
   * in call order, except that a failed one is retried once on a new connection.
   * @param {string} store
   * @param {IDBTransactionMode} mode
   * @param {(store: IDBObjectStore) => IDBRequest | void} use
   * @returns {Promise<any>}
   */
  async function transact(store, mode, use, isRetry = false) {
    if (isClosed) return;
    const opened = (opening ??= open().catch(open).catch(onOpenFailed));
    const database = await opened;
    if (!database || isClosed) return;
    return new Promise((resolve, reject) => {
      const transaction = database.transaction(store, mode);
      const request = use(transaction.objectStore(store));
      transaction.oncomplete = () => resolve(request?.result);
      transaction.onabort = () => reject(transaction.error);
    }).catch((error) => {
      // Browsers disagree on the error for a lost connection, so rule out only a full disk.
      if (isRetry || error?.name === "QuotaExceededError") throw error;
      database.close();
      if (opening === opened) opening = undefined;
      return transact(store, mode, use, true);
    });
  }

  /** @param {string} key */
  async function load(key) {
    const compute = unsaved.get(key);
    return compute
      ? compute()
      : (await transact(LISTS, "readonly", (lists) => lists.get(key)).catch(report))?.value;
  }

  /**
   * @param {string} key
   * @param {() => unknown} compute
   */
  function save(key, compute) {
    if (isClosed) return;
    unsaved.set(key, compute);
    timer ??= setTimeout(flush, SAVE_MS);
    globalThis.document?.addEventListener("visibilitychange", flush);
  }

  function flush() {
    const values = new Map([...unsaved].map(([key, compute]) => [key, compute()]));
    unsaved.clear();
    clearTimeout(timer);
    timer = undefined;
    globalThis.document?.removeEventListener("visibilitychange", flush);
    transact(LISTS, "readwrite", (lists) => {
      for (const [key, value] of values) lists.put({ value, savedAt: Date.now() }, key);
      const [keys, list] = [lists.index("savedAt").getAllKeys(), lists.get(LIST)];
      list.onsuccess = () => {
        // Delete the messages of rooms that are no longer listed, since the user may have been
        // removed from them.
        const rooms = new Set(
          list.result?.value.map((/** @type {{room: string}} */ { room }) => room),
        );
        const kept = keys.result
          .filter((key) => key !== LIST && (!list.result || rooms.has(key)))
          .slice(-CHATS_MAX);
        for (const key of keys.result) if (key !== LIST && !kept.includes(key)) lists.delete(key);
      };
    }).catch(report);
  }

  /**
   * The latest version of each operation that is being saved, by ID.
   * @type {Map<string, object>}
   */
  const saving = new Map();

  return {
    user,
    loadList: async () => (await load(LIST))?.map(upgraded),
    async loadChat(room) {
      const chat = await load(room);
      return chat && { ...chat, members: chat.members?.map(upgraded) };
    },
    loadOutbox: async () =>
      (await transact(OUTBOX, "readonly", (outbox) => outbox.getAll()).catch(report)) ?? [],
    saveList: (rooms) => save(LIST, () => fitting(rooms, ROOMS_MAX)),

    saveChat(room, chat) {
      save(room, () => {
        const messages = fitting([...chat.messages].reverse(), MESSAGES_MAX).reverse();
        return {
          ...chat,
          messages,
          hasOlder: chat.hasOlder || messages.length < chat.messages.length,
        };
      });
    },

    saveUnsent(operation) {
      // After a logout, the other tabs may already belong to the next login.
      if (isClosed) return;
      const { id } = operation;
      // Copied, so that saving the same object again supersedes this attempt.
      const record = { ...operation };
      const put = () =>
        transact(OUTBOX, "readwrite", (outbox) => {
          // A retry must not resurrect an operation that was dropped or changed in the meantime.
          if (saving.get(id) === record) outbox.put(record, id);
        });
      saving.set(id, record);
      put()
        .catch(async () => {
          // The disk may be full. Evict the cached lists and try once more.
          await transact(LISTS, "readwrite", (lists) => lists.clear());
          await put();
        })
        .catch(report)
        .finally(() => saving.get(id) === record && saving.delete(id));
      broadcast({ saved: operation });
    },

    dropUnsent(id, outcome) {
      saving.delete(id);
      transact(OUTBOX, "readwrite", (outbox) => outbox.delete(id)).catch(report);
      broadcast({ dropped: id, outcome });
    },

    onSaved: (listener) => listen(({ saved }) => saved && listener(saved)),
    onDropped: (listener) =>
      listen(({ dropped, isCleared, outcome }) => {
        if (dropped !== undefined || isCleared) listener(dropped, outcome);
      }),
    onLost: (listener) => listen(({ isLost }) => isLost && listener()),

    async clear() {
      clearOutboxes(user);
      broadcast({ isCleared: true });
      if (!globalThis.indexedDB) return;
      const request = indexedDB.deleteDatabase(databaseName);
      await new Promise((resolve, reject) => {
        request.onsuccess = resolve;
        request.onerror = () => reject(request.error);
      });
    },
  };
}
