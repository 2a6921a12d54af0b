// In-memory outbox storage, used when no persistent storage is configured. It lets an outbox
// outlive its client.

/** @import { Outcome, SavedOperation, Storage } from "../../storage.d.ts" */
/** @typedef {import("../../index.d.ts").Options["url"]} Url */
/**
 * @typedef {Pick<Storage,
 *   "loadOutbox" | "saveUnsent" | "dropUnsent" | "onSaved" | "onDropped" | "onLost"
 * >} OutboxStorage
 */
/**
 * @typedef {{
 *   operations: Map<string, SavedOperation>,
 *   onSaved: Set<(operation: SavedOperation) => void>,
 *   onDropped: Set<(id?: string, outcome?: Outcome) => void>,
 * }} Entry
 */

/** Maximum number of outboxes without a client. Beyond this, the least recently used is dropped. */
const ABANDONED_MAX = 64;

/**
 * Outboxes that have operations or listeners, least recently used first.
 * @type {Map<string, Entry>}
 */
const entries = new Map();

/**
 * Calls `use` with the entry for `key`, marks the entry as recently used, and evicts unused
 * entries.
 * @template T
 * @param {string} key
 * @param {(entry: Entry) => T} use
 */
function withEntry(key, use) {
  const entry = entries.get(key) ?? {
    operations: new Map(),
    onSaved: new Set(),
    onDropped: new Set(),
  };
  entries.delete(key);
  entries.set(key, entry);
  const result = use(entry);
  if (entry.onSaved.size || entry.onDropped.size) return result;
  if (!entry.operations.size) entries.delete(key);
  const abandoned = [...entries].filter(([, { onSaved }]) => !onSaved.size);
  if (abandoned.length > ABANDONED_MAX) entries.delete(abandoned[0][0]);
  return result;
}

/**
 * @param {Url} url
 * @param {string} user
 */
const keyOf = (url, user) => JSON.stringify([url, user]);

/**
 * Moves a user's outbox to another URL of the same cluster.
 * @param {string} user
 * @param {Url} from
 * @param {Url} to
 */
export function moveOutbox(user, from, to) {
  if (keyOf(from, user) === keyOf(to, user)) return;
  for (const operation of entries.get(keyOf(from, user))?.operations.values() ?? []) {
    memoryStorage(from, user).dropUnsent(operation.id);
    memoryStorage(to, user).saveUnsent(operation);
  }
}

/**
 * Clears a user's outboxes for all URLs. Called on logout.
 * @param {string} user
 */
export function clearOutboxes(user) {
  for (const [key, { operations, onDropped }] of entries) {
    if (JSON.parse(key)[1] !== user) continue;
    operations.clear();
    for (const listener of onDropped) listener();
    if (!onDropped.size) entries.delete(key);
  }
}

/**
 * @param {Url} url
 * @param {string} user
 * @returns {OutboxStorage}
 */
export function memoryStorage(url, user) {
  const key = keyOf(url, user);
  /** @param {"onSaved" | "onDropped"} event */
  const subscriber = (event) => (/** @type {any} */ listener) => {
    withEntry(key, (entry) => entry[event].add(listener));
    return () => void withEntry(key, (entry) => entry[event].delete(listener));
  };
  return {
    loadOutbox: async () => [...(entries.get(key)?.operations.values() ?? [])],
    saveUnsent: (operation) =>
      withEntry(key, ({ operations, onSaved }) => {
        operations.set(operation.id, operation);
        for (const listener of onSaved) listener(operation);
      }),
    dropUnsent: (id, outcome) =>
      withEntry(key, ({ operations, onDropped }) => {
        operations.delete(id);
        for (const listener of onDropped) listener(id, outcome);
      }),
    onSaved: subscriber("onSaved"),
    onDropped: subscriber("onDropped"),
  };
}
