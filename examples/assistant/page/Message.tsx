import { type ChatAddToolApproveResponseFunction, isStaticToolUIPart, type UIDataTypes, type UIMessage } from "ai";
import { Pencil } from "lucide-react";
import { memo, useState } from "react";
import { originOf, textOf } from "ringpost/ai";

import type { Tools } from "../server/tools.ts";
import { Editor } from "./Editor.tsx";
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
  isStreaming: boolean;
  /** `null` unless this user can approve the message's tool calls now. */
  onApproval: ChatAddToolApproveResponseFunction | null;
  /** `null` unless this user can edit their prompts now. */
  onEdit: ((edit: { messageId: string; text: string }) => void) | null;
}

export const Message = memo(({ message, user, isStreaming, onApproval, onEdit }: Props) => {
  const [isEditing, setIsEditing] = useState(false);
  const isAssistant = message.role === "assistant";
  // A message has no origin while it is streaming, or before it has reached the room.
  const origin = originOf(message);
  const from = origin?.from ?? (isAssistant ? "assistant" : user);
  const state = isStreaming ? "open" : origin?.state;
  const isOwn = from === user;

  if (isEditing && onEdit) {
    const save = (text: string) => {
      setIsEditing(false);
      onEdit({ messageId: message.id, text });
    };
    return <Editor text={textOf(message)} onSave={save} onCancel={() => setIsEditing(false)} />;
  }

  const parts = message.parts.map((part, index) => {
    if (part.type === "text" && isAssistant) return <Markdown key={index} text={part.text} />;
    if (part.type === "text") return <p key={index}>{part.text}</p>;
    if (part.type === "reasoning") return <details key={index}><summary>Reasoning</summary>{part.text}</details>;
    if (!isStaticToolUIPart(part)) return null;
    return <ToolCall key={index} part={part} state={state} onApproval={onApproval} />;
  });

  return (
    <article className={isOwn ? "own" : "other"} aria-label={isOwn ? "You" : from}>
      {!isOwn && (
        <div className="sender name" aria-hidden>
          {isAssistant ? <span className="logo" /> : <span className="avatar">{from[0]}</span>} {from}
        </div>
      )}
      {parts}
      {isOwn && onEdit && (
        <button className="icon" aria-label="Edit" onClick={() => setIsEditing(true)}>
          <Pencil />
        </button>
      )}
      {state && NOTES[state] && <p className={`note ${state}`}>{NOTES[state]}</p>}
    </article>
  );
});
