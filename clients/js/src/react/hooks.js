// Hooks shared by `ringpost/react` and `ringpost/ai`.

import {
  createContext,
  useContext,
  useEffect,
  useInsertionEffect,
  useMemo,
  useRef,
  useSyncExternalStore,
} from "react";

import { createRoom } from "./session.js";

/** @import { Room, Session } from "./session.js" */

export const SessionContext = createContext(/** @type {Session | undefined} */ (undefined));

export function useSession() {
  const session = useContext(SessionContext);
  if (!session) throw new Error("Ringpost hooks must be used within a <RingpostProvider>");
  return session;
}

/**
 * Returns a ref that holds the value from the last committed render.
 * @template T
 * @param {T} value
 */
export function useLatest(value) {
  const latest = useRef(value);
  // Insertion effects run before the children's effects, which may read the ref.
  useInsertionEffect(() => void (latest.current = value));
  return latest;
}

/**
 * @template S
 * @param {{subscribe: (listener: () => void) => () => void, snapshot: () => S, idle: () => S}}
 *   store
 */
export function useStore({ subscribe, snapshot, idle }) {
  return useSyncExternalStore(subscribe, snapshot, idle);
}

/**
 * @param {string} name
 * @param {import("../../live.d.ts").ChatOptions} [options]
 */
export function useRoom(name, { pageSize, messagesMax } = {}) {
  const session = useSession();
  return useMemo(
    () => createRoom(session, name, { pageSize, messagesMax }),
    [session, name, pageSize, messagesMax],
  );
}

/**
 * Opens a room, and returns its snapshot merged with its actions.
 * @param {Room} room
 */
export function useOpenRoom(room) {
  const snapshot = useStore(room);
  return useMemo(() => ({ ...snapshot, ...room.actions }), [snapshot, room]);
}

/**
 * Marks a room as read while the page is visible, and whenever it becomes visible again.
 * @param {import("../../react.d.ts").OpenConversation} room
 * @param {boolean} isEnabled
 */
export function useMarkRead({ status, messages, conversation, markRead }, isEnabled) {
  useEffect(() => {
    // An open message only becomes unread when it ends.
    if (!isEnabled || status !== "live" || messages.at(-1)?.state === "open") return;
    const mark = () => {
      if (!globalThis.document?.hidden) markRead();
    };
    mark();
    globalThis.document?.addEventListener("visibilitychange", mark);
    return () => globalThis.document?.removeEventListener("visibilitychange", mark);
  }, [isEnabled, status, messages, conversation]);
}
