// Keeps the message tree of an assistant-ui runtime equal to the room's. `useChat` holds only one
// branch, so the branch picker would otherwise offer just the branches that this page has shown.
// The runtime is passed in, so this module does not depend on assistant-ui.

import { useEffect, useLayoutEffect, useRef, useState, useSyncExternalStore } from "react";

import { isWaiting } from "./tools.js";
import { isVoid, toMessage } from "./turns.js";

/** @import { UseChatHelpers } from "@ai-sdk/react" */
/** @import { UIMessage } from "ai" */
/** @import { AssistantUiRuntime } from "../../ai.d.ts" */
/** @import { Transport } from "./transport.js" */
/** @import { Turn } from "./turns.js" */
/**
 * A message in assistant-ui's external state.
 * @typedef {{parentId: string | null, message: UIMessage}} Item
 */
/**
 * `isWithdrawn` marks a response that was stopped before it had any content.
 * @typedef {Item & {isWithdrawn: boolean}} RoomItem
 */

/** @type {WeakMap<object, Promise<UIMessage>>} */
const converted = new WeakMap();

/**
 * @param {Pick<UseChatHelpers<any>, "messages" | "status" | "setMessages">} chat
 * @param {Transport} transport
 * @param {AssistantUiRuntime["thread"]} thread
 */
export function useBranches(chat, transport, thread) {
  const room = useRoomItems(transport);
  const isRunning = () => thread.getState().isRunning;
  const isBusy = useSyncExternalStore(thread.subscribe, isRunning, isRunning);
  const attempt = useRef("");
  const importedCalls = useRef("");

  // assistant-ui runs the frontend tools of every new message, unless it was imported. It starts
  // them asynchronously, so a response from another device or from before a reload must be imported
  // in the commit that shows it, whether or not the runtime has already read `chat.messages`.
  useLayoutEffect(() => {
    if (isRunning() || chat.status === "submitted" || chat.status === "streaming") return;
    // An import would abort this page's own tool calls, even those that are not running yet.
    const last = chat.messages.at(-1);
    if (last && last.id === transport.exchange?.messageId && last.parts.some(isWaiting)) return;
    const { turns } = transport.tree();
    /** @type {Item[]} */
    const held = thread.exportExternalState().messages;
    /** @param {Item[]} items */
    const turnsIn = (items) => {
      const ids = new Set(items.map(({ message }) => message.id));
      return [...turns.keys()].filter((id) => ids.has(id)).join();
    };
    const wanted = turnsIn(combine(chat.messages, room, held));
    const isEqual = wanted === turnsIn(held);
    // The runtime may discard part of an import. Importing that again would never end.
    const isDue = !isEqual && wanted !== attempt.current;
    attempt.current = isEqual ? "" : wanted;
    const waiting = chat.messages.flatMap(({ parts }) => parts.filter(isWaiting));
    const calls = waiting.map(({ toolCallId }) => toolCallId).join();
    const hasNewCalls = calls && calls !== importedCalls.current;
    importedCalls.current = calls;
    if (!isDue && !hasNewCalls) return;
    // An import sets the messages, and with `throttle`, `chat.messages` may be out of date.
    chat.setMessages((messages) => {
      const headId = messages.at(-1)?.id;
      thread.importExternalState({ headId, messages: combine(messages, room, held) });
      return messages;
    });
  }, [thread, room, isBusy, chat.messages, chat.status]);
}

/**
 * Returns the finished turns of all branches, oldest first.
 * @param {Transport} transport
 */
function useRoomItems(transport) {
  const [state, setState] = useState({ transport, items: /** @type {RoomItem[]} */ ([]) });
  useEffect(() => {
    /** @type {unknown} */
    let latest;
    const update = async () => {
      const { messages } = transport.store.snapshot();
      if (messages === latest) return;
      latest = messages;
      const turns = [...transport.tree().turns.values()];
      const finished = turns.filter((turn) => turn.last.state !== "open" && !isVoid(turn));
      const items = await Promise.all(finished.map(toItem));
      if (messages === latest) setState({ transport, items });
    };
    update();
    const unwatch = transport.watch(update);
    return () => {
      latest = undefined;
      unwatch();
    };
  }, [transport]);
  return state.transport === transport ? state.items : [];
}

/**
 * @param {Turn} turn
 * @returns {Promise<RoomItem>}
 */
async function toItem(turn) {
  const conversion = converted.get(turn.last) ?? toMessage(turn);
  converted.set(turn.last, conversion);
  const message = await conversion;
  const isEmpty = message.parts.every(({ type }) => type === "step-start");
  const isWithdrawn = isEmpty && turn.last.state === "cancelled";
  return { parentId: turn.parent?.id ?? turn.parentId ?? null, message, isWithdrawn };
}

/**
 * Returns the tree that the runtime should hold. Siblings are in the room's order.
 * @param {readonly UIMessage[]} page the branch on display
 * @param {RoomItem[]} room
 * @param {Item[]} held what the runtime holds, which may include branches that the room lacks
 */
export function combine(page, room, held) {
  /** @type {Map<string, Item>} */
  const items = new Map();
  for (const item of [...room, ...held]) {
    // The runtime's copy of a message may have parts that were too large for the room.
    const { parentId } = items.get(item.message.id) ?? item;
    items.set(item.message.id, { parentId, message: item.message });
  }

  // After Stop before the first token, assistant-ui moves the prompt back to the composer.
  const parents = new Set(room.map(({ parentId }) => parentId));
  const keptParents = new Set();
  for (const { message, parentId, isWithdrawn } of [...room].reverse()) {
    const isAnsweredPrompt = message.role === "user" && parents.has(message.id);
    if ((isWithdrawn || isAnsweredPrompt) && !keptParents.has(message.id)) items.delete(message.id);
    else keptParents.add(parentId);
  }

  const onPage = new Set(page.map(({ id }) => id));
  for (const [index, message] of page.entries()) {
    // Ancestors that the page lacks have been deleted there, and are not another branch.
    let ancestor = items.get(message.id)?.parentId;
    while (ancestor && !onPage.has(ancestor)) {
      const item = items.get(ancestor);
      items.delete(ancestor);
      ancestor = item?.parentId;
    }
    items.set(message.id, { parentId: page[index - 1]?.id ?? null, message });
  }

  // The page has cut off whatever follows its last message, unless the runtime still holds it.
  const head = page.at(-1)?.id ?? null;
  const heldIds = new Set(held.map(({ message }) => message.id));
  /** @type {Set<string | null>} */
  const reachable = new Set([null, ...onPage]);
  return [...items.values()].filter(({ parentId, message: { id } }) => {
    if (reachable.has(parentId) && (parentId !== head || heldIds.has(id))) reachable.add(id);
    return reachable.has(id);
  });
}
