import { type ChatAddToolApproveResponseFunction, isStaticToolUIPart, type UIDataTypes, type UIMessage } from "ai";
import { memo } from "react";
import { originOf } from "ringpost/ai";

import type { Tools } from "../server/tools.ts";
import { Markdown } from "./Markdown.tsx";
import { ToolCall } from "./ToolCall.tsx";

export type ChatMessage = UIMessage<unknown, UIDataTypes, Tools>;

const NOTES: Record<string, string> = {
  cancelled: "Stopped",
  timed_out: "This answer was interrupted.",
  failed: "The assistant could not finish this answer.",
};

interface Props {
  message: ChatMessage;
  user: string;
  isLast: boolean;
  onApproval: ChatAddToolApproveResponseFunction;
}

export const Message = memo(({ message, user, isLast, onApproval }: Props) => {
  const isAssistant = message.role === "assistant";
  const { from = isAssistant ? "assistant" : user, state, askedBy } = originOf(message) ?? {};
  const isOwn = from === user;

  const parts = message.parts.map((part, index) => {
    if (part.type === "text" && isAssistant) return <Markdown key={index} text={part.text} />;
    if (part.type === "text") return <p key={index}>{part.text}</p>;
    if (part.type === "reasoning") return <details key={index}><summary>Reasoning</summary>{part.text}</details>;
    if (!isStaticToolUIPart(part)) return null;
    const mayApprove = isLast && askedBy === user;
    return <ToolCall key={index} part={part} isOpen={state === "open"} onApproval={mayApprove ? onApproval : null} />;
  });

  return (
    <article className={isOwn ? "own" : "other"} aria-label={isOwn ? "You" : from}>
      {!isOwn && (
        <div className="sender name" aria-hidden>
          {isAssistant ? <span className="logo" /> : <span className="avatar">{from[0]}</span>} {from}
        </div>
      )}
      {parts}
      {state && NOTES[state] && <p className={`note ${state}`}>{NOTES[state]}</p>}
    </article>
  );
});
