import { useChat } from "@ai-sdk/react";
import { lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";
import { ArrowDown, RotateCcw } from "lucide-react";
import { originOf, useRoomSync, useRoomTransport } from "ringpost/ai";
import { useStickToBottom } from "use-stick-to-bottom";

import type { Account } from "../server/login.ts";
import { Composer } from "./Composer.tsx";
import { type ChatMessage, Message } from "./Message.tsx";
import { Welcome } from "./Welcome.tsx";

export function Chat({ room, account }: { room: string; account: Account }) {
  const transport = useRoomTransport(room);
  const chat = useChat<ChatMessage>({
    id: room,
    transport,
    sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses,
    throttle: 100,
  });
  // Syncs what this tab did not request itself: history, turns from other devices and agent
  // replies.
  const conversation = useRoomSync(chat, transport);

  const { scrollRef, contentRef, isAtBottom, scrollToBottom } = useStickToBottom({
    initial: "instant",
    resize: "instant",
  });
  const isCustomer = account.role === "customer";
  const isBusy = chat.status === "submitted" || chat.status === "streaming";
  const last = chat.messages.at(-1);
  const lastState = last && originOf(last)?.state;
  const isHandedOver = Boolean(conversation.conversation?.data.agent);
  const unsent = conversation.messages.filter((message) => message.offset === undefined);
  const [typist] = conversation.typing;
  const isIncomplete = lastState && lastState !== "open";
  const mayAct = isCustomer && !isBusy;
  const canRetry = mayAct && (chat.error || (isIncomplete && !isHandedOver));
  // An edit replaces everything after the prompt, which must not include an agent's replies.
  const canEdit = mayAct && !isHandedOver;

  function send(text: string) {
    // Agents write directly to the room. While offline, their replies wait in `unsent`.
    if (isCustomer) chat.sendMessage({ text });
    else conversation.send(text);
    scrollToBottom();
  }

  return (
    <>
      <div className="scroller" ref={scrollRef}>
        {isCustomer && !last && conversation.status === "absent" && (
          <Welcome title="Where to next?" text="Ask here, and read the answer on any device." onAsk={send} />
        )}
        <div className="column" ref={contentRef}>
          {conversation.hasOlder && <button onClick={conversation.loadOlder}>Show earlier messages</button>}
          {/* aria-busy stops screen readers from announcing every token. */}
          <div role="log" aria-label="Messages" aria-busy={isBusy}>
            {chat.messages.map((message) => (
              <Message
                key={message.id}
                message={message}
                user={account.user}
                isStreaming={isBusy && message === last}
                onApproval={mayAct && message === last ? chat.addToolApprovalResponse : null}
                onEdit={canEdit ? chat.sendMessage : null}
              />
            ))}
          </div>
          {unsent.map(({ id, body, error }) => (
            <article key={id} className="own">
              <p>{body} <small>{error ? `Not sent: ${error.message}` : "Sending…"}</small></p>
            </article>
          ))}
          <div className="after">
            {isBusy && <span className="pulse" />}
            {typist && <small><span className="name">{typist}</span> is typing…</small>}
            {chat.error && !isIncomplete && (
              <p role="alert" className="note failed">
                {last?.role === "user" && "Not sent: "}{chat.error.message}
              </p>
            )}
            {canRetry && <button onClick={() => chat.regenerate()}><RotateCcw /> Try again</button>}
          </div>
        </div>
      </div>
      <div className="column bottom">
        {last && !isAtBottom && (
          <button className="round latest" aria-label="Scroll to bottom" onClick={() => scrollToBottom("instant")}>
            <ArrowDown />
          </button>
        )}
        <Composer
          placeholder={isHandedOver ? "Write a reply" : "Ask about your next trip"}
          onSend={send}
          onStop={isBusy ? chat.stop : undefined}
          onTyping={isHandedOver ? conversation.setTyping : undefined}
        />
      </div>
    </>
  );
}
