// The chat route, in the style of assistant-ui's AI SDK template.

import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { type FrontendTools, frontendTools } from "@assistant-ui/react-ai-sdk";
import {
  convertToModelMessages,
  createUIMessageStreamResponse,
  streamText,
  toUIMessageStream,
  type UIMessage,
} from "ai";
import { relay } from "ringpost/ai/backend";

import { ringpost, waitUntil } from "./ringpost.ts";

const { MODEL_URL, MODEL, MODEL_API_KEY: apiKey } = process.env;
const model = createOpenAICompatible({ name: "model", baseURL: MODEL_URL!, apiKey })(MODEL!);

type Body = { id: string; messages: UIMessage[]; system?: string; tools?: FrontendTools };

export async function handleChat(request: Request, user: string) {
  const body = (await request.json()) as Body;
  return relay(ringpost, { room: body.id, user, body, waitUntil }, async (abortSignal) => {
    const result = streamText({
      model,
      instructions: body.system,
      tools: frontendTools(body.tools ?? {}),
      messages: await convertToModelMessages(body.messages),
      abortSignal,
    });
    return createUIMessageStreamResponse({ stream: toUIMessageStream({ stream: result.stream }) });
  });
}
