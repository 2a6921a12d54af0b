import { useChat } from "@ai-sdk/react";
import { AssistantRuntimeProvider } from "@assistant-ui/react";
import { useAISDKRuntime } from "@assistant-ui/react-ai-sdk";
import { lastAssistantMessageIsCompleteWithToolCalls as sendAutomaticallyWhen } from "ai";
import { useAssistantUiSync, useRoomTransport } from "ringpost/ai";

import { contextOf } from "./context.ts";
import { Thread } from "./thread.tsx";

export function Assistant({ id }: { id: string }) {
  const transport = useRoomTransport(id, { body: (): object => contextOf(runtime) });
  const chat = useChat({ id, transport, sendAutomaticallyWhen });
  const runtime = useAISDKRuntime(chat);
  useAssistantUiSync(chat, transport, runtime);
  return (
    <AssistantRuntimeProvider runtime={runtime}>
      <Thread />
    </AssistantRuntimeProvider>
  );
}
