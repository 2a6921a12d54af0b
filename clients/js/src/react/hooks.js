// The hooks that `ringpost/react` and `ringpost/ai` share.

import { createContext, useContext, useEffect, useInsertionEffect, useMemo, useRef, useSyncExternalStore } from "react";

import { createRoom } from "./session.js";

/** @import { Room, Session } from "./session.js" */

export const SessionContext = createContext(/** @type {Session | undefined} */ (undefined));

export function useSession() {
  const session = useContext(SessionContext);
  if (!session) throw new Error("the hooks of Ringpost need a <RingpostProvider> above them");
  return session;
}

/** Returns a ref with the value of the last committed render. @template T @param {T} value */
export function useLatest(value) {
  const latest = useRef(value);
  // This kind of effect runs before the effects of the children, which may read the ref.
  useInsertionEffect(() => void (latest.current = value));
  return latest;
}

/** @template S @param {{subscribe: (listener: () => void) => () => void, snapshot: () => S, idle: () => S}} store */
export function useStore({ subscribe, snapshot, idle }) {
  return useSyncExternalStore(subscribe, snapshot, idle);
}

/** @param {string} name @param {import("../../live.d.ts").ChatOptions} [options] */
export function useRoom(name, { pageSize, messagesMax } = {}) {
  const session = useSession();
  return useMemo(() => createRoom(session, name, { pageSize, messagesMax }), [session, name, pageSize, messagesMax]);
}

/** Opens a room, and returns its snapshot with its functions. @param {Room} room */
export function useOpenRoom(room) {
  const snapshot = useStore(room);
  return useMemo(() => ({ ...snapshot, ...room.actions }), [snapshot, room]);
}

/**
 * Marks a room as read while the page is visible, and when it becomes visible again.
 * @param {import("../../react.d.ts").OpenConversation} room @param {boolean} isOn
 */
export function useMarkRead({ status, messages, conversation, markRead }, isOn) {
  useEffect(() => {
    // An answer becomes unread only at its end.
    if (!isOn || status !== "live" || messages.at(-1)?.state === "open") return;
    const mark = () => globalThis.document?.hidden || markRead();
    mark();
    globalThis.document?.addEventListener("visibilitychange", mark);
    return () => globalThis.document?.removeEventListener("visibilitychange", mark);
  }, [isOn, status, messages, conversation]);
}
