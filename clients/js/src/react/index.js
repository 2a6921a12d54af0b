// Entry point of `ringpost/react`: React hooks for live lists. See docs/guides/react.md.

"use client";

import { createElement, useEffect, useMemo, useReducer, useRef } from "react";

import { moveOutbox } from "../live/memory.js";
import {
  SessionContext,
  useLatest,
  useMarkRead,
  useOpenRoom,
  useRoom,
  useSession,
  useStore,
} from "./hooks.js";
import { createSession } from "./session.js";

/** @import * as Api from "../../react.d.ts" */

/** @type {typeof Api.RingpostProvider} */
export function RingpostProvider(props) {
  // Keying by user also ensures that the old client never calls the new user's token function.
  return createElement(UserProvider, { ...props, key: props.user });
}

/** @param {Api.RingpostProviderProps} props */
function UserProvider({ children, ...options }) {
  const latest = useLatest(options);
  const { url, user, token, tokenless } = options;
  const [generation, replaceClient] = useReducer((count) => count + 1, 0);
  // Without `user`, a new token may belong to a different user, so it requires a new client.
  const login = user || typeof token === "function" ? [typeof token, !token] : token;
  const identity = JSON.stringify([url, login, tokenless, generation]);
  const session = useMemo(() => createSession(() => settingsOf(latest), user), [identity]);
  // Keep the client alive while no hook is mounted, such as during a route change.
  useEffect(() => session.state.subscribe(() => {}), [session]);
  const outboxUrl = useRef(url);
  useEffect(() => {
    if (user) moveOutbox(user, outboxUrl.current, url);
    outboxUrl.current = url;
  }, [session]);
  useEffect(() => {
    if (typeof token === "string") return session.renew(token, replaceClient);
  }, [session, token]);
  return createElement(SessionContext.Provider, { value: session }, children);
}

/**
 * @param {{current: Api.RingpostProviderProps}} latest
 * @returns {Api.RingpostProviderProps}
 */
function settingsOf(latest) {
  const { user, token, tokenless } = latest.current;
  /** @type {typeof token} */
  const latestToken = (context) =>
    typeof latest.current.token === "function" ? latest.current.token(context) : "";
  return {
    catchUp: false,
    ...latest.current,
    user: token || tokenless ? undefined : user,
    token: typeof token === "function" ? latestToken : token,
  };
}

/** @type {typeof Api.useClient} */
export function useClient() {
  return useStore(useSession().state).client;
}

/** @type {typeof Api.useConversations} */
export function useConversations() {
  return useStore(useSession().list);
}

/** @type {typeof Api.useConversation} */
export function useConversation(room, { markRead = false, ...options } = {}) {
  const conversation = useOpenRoom(useRoom(room, options));
  useMarkRead(conversation, markRead);
  return conversation;
}
