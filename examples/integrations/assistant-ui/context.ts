import type { AssistantRuntime } from "@assistant-ui/react";
import { toToolsJSONSchema } from "assistant-stream";

/** Returns the fields that `AssistantChatTransport` adds to each request. */
export function contextOf(runtime: AssistantRuntime) {
  const { system, tools = {}, callSettings, config } = runtime.thread.getModelContext();
  return { system, tools: toToolsJSONSchema(tools), callSettings, config };
}
