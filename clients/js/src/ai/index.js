// The page's half of an assistant: hooks for the AI SDK's `useChat`. docs/reference/ai-sdk.md describes them.

"use client";

import { useEffect, useMemo } from "react";

import { useLatest, useMarkRead, useOpenRoom, useRoom } from "../react/hooks.js";
import { useBranches } from "./assistant-ui.js";
import { withoutGrowth } from "./growth.js";
import { Sync } from "./sync.js";
import { Transport } from "./transport.js";
import { ASSISTANT } from "./turns.js";

export { textOf } from "./chunks.js";
export { originOf } from "./turns.js";

/** @import * as Api from "../../ai.d.ts" */

/** @type {typeof Api.useRoomTransport} */
export function useRoomTransport(name, { assistant = ASSISTANT, pageSize, ...settings } = {}) {
  const room = useRoom(name, { pageSize });
  const latest = useLatest(settings);
  return useMemo(() => new Transport(room, assistant, () => latest.current), [room, assistant]);
}

/** @type {typeof Api.useRoomSync} */
export function useRoomSync(chat, transport, { markRead = true } = {}) {
  // Otherwise `useChat` would keep the messages of one room when the page goes to the next.
  if (!(transport instanceof Transport) || chat.id !== transport.room) {
    throw new Error("useRoomSync needs useChat({ id: room, transport }), with the transport of useRoomTransport(room)");
  }
  const conversation = useOpenRoom(useMemo(() => withoutGrowth(transport.store), [transport]));
  const { status, messages } = conversation;
  const latest = useLatest(chat);
  const sync = useMemo(() => new Sync(transport), [transport]);

  // Between the commit of another room and an effect's cleanup, `latest` is already that room's chat.
  const isCurrent = () => latest.current.id === transport.room;

  useEffect(() => {
    return transport.attach({
      update: () => void (isCurrent() && sync.update(latest.current)),
      rewind: (turn) => void (isCurrent() && sync.rewind(latest.current, turn)),
      rename: (id, newId) => void (isCurrent() && sync.rename(latest.current, id, newId)),
    });
  }, [sync, chat.setMessages]);

  useEffect(() => {
    sync.update(chat);
    return () => sync.cancel();
  }, [sync, status, messages, chat.status]);

  useEffect(() => {
    // The status `absent` is not enough, because a lost room has it too.
    const client = transport.store.client();
    return client?.on("member", ({ room, user, member }) => {
      if (!member && room === transport.room && user === client.user && isCurrent()) sync.revoke(latest.current);
    });
  }, [sync]);

  useEffect(() => {
    // While the first message is being replaced, the chat has at most one.
    if (chat.messages.length > 1) transport.firstId = chat.messages[0].id;
  }, [transport, chat.messages]);

  useMarkRead(conversation, markRead);

  return conversation;
}

/** @type {typeof Api.useAssistantUiSync} */
export function useAssistantUiSync(chat, transport, runtime, options) {
  const conversation = useRoomSync(chat, transport, options);
  useBranches(chat, /** @type {Transport} */ (transport), runtime.thread);
  return conversation;
}
