// Stock assistant-ui primitives. Nothing here knows about Ringpost.

import {
  ActionBarPrimitive,
  AuiIf,
  BranchPickerPrimitive,
  ComposerPrimitive,
  ErrorPrimitive,
  MessagePrimitive,
  ThreadPrimitive,
  useAssistantInstructions,
  useAssistantTool,
} from "@assistant-ui/react";
import { useState } from "react";
import { z } from "zod";

const timeZoneTool = {
  toolName: "getTimeZone",
  description: "Returns the user's time zone.",
  parameters: z.object({}),
  execute: async () => Intl.DateTimeFormat().resolvedOptions().timeZone,
};

export function Thread() {
  const [isBrief, setIsBrief] = useState(false);
  useAssistantInstructions({ instruction: "Be brief.", disabled: !isBrief });
  useAssistantTool(timeZoneTool);
  return (
    <ThreadPrimitive.Root>
      <ThreadPrimitive.Messages>
        {({ message }) =>
          message.composer.isEditing ? <Editor /> : <Message role={message.role} />
        }
      </ThreadPrimitive.Messages>
      <ComposerPrimitive.Root>
        <ComposerPrimitive.Input aria-label="Message" placeholder="Ask anything" />
        <AuiIf condition={({ thread }) => !thread.isRunning}>
          <ComposerPrimitive.Send>Send</ComposerPrimitive.Send>
        </AuiIf>
        <AuiIf condition={({ thread }) => thread.isRunning}>
          <ComposerPrimitive.Cancel>Stop</ComposerPrimitive.Cancel>
        </AuiIf>
      </ComposerPrimitive.Root>
      <label>
        <input type="checkbox" checked={isBrief} onChange={() => setIsBrief(!isBrief)} />
        Short answers
      </label>
    </ThreadPrimitive.Root>
  );
}

function Message({ role }: { role: string }) {
  return (
    <MessagePrimitive.Root className={`message ${role}`}>
      <article>
        <MessagePrimitive.Parts>
          {({ part }) => (part.type === "text" ? <p>{part.text}</p> : <></>)}
        </MessagePrimitive.Parts>
      </article>
      <MessagePrimitive.Error>
        <ErrorPrimitive.Root>
          <ErrorPrimitive.Message />
        </ErrorPrimitive.Root>
      </MessagePrimitive.Error>
      <footer>
        <BranchPickerPrimitive.Root hideWhenSingleBranch>
          <BranchPickerPrimitive.Previous aria-label="Previous">‹</BranchPickerPrimitive.Previous>
          <output>
            <BranchPickerPrimitive.Number />/<BranchPickerPrimitive.Count />
          </output>
          <BranchPickerPrimitive.Next aria-label="Next">›</BranchPickerPrimitive.Next>
        </BranchPickerPrimitive.Root>
        <ActionBarPrimitive.Root hideWhenRunning>
          {role === "user" ? (
            <ActionBarPrimitive.Edit>Edit</ActionBarPrimitive.Edit>
          ) : (
            <ActionBarPrimitive.Reload>Regenerate</ActionBarPrimitive.Reload>
          )}
        </ActionBarPrimitive.Root>
      </footer>
    </MessagePrimitive.Root>
  );
}

function Editor() {
  return (
    <MessagePrimitive.Root>
      <ComposerPrimitive.Root>
        <ComposerPrimitive.Input aria-label="Edited message" />
        <ComposerPrimitive.Cancel>Cancel</ComposerPrimitive.Cancel>
        <ComposerPrimitive.Send>Update</ComposerPrimitive.Send>
      </ComposerPrimitive.Root>
    </MessagePrimitive.Root>
  );
}
