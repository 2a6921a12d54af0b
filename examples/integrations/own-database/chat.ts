// The chat route, in the style of the AI SDK's persistence guide.

import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import {
  convertToModelMessages,
  createUIMessageStreamResponse,
  generateId,
  streamText,
  toUIMessageStream,
  type UIMessage,
} from "ai";
import { relay } from "ringpost/ai/backend";

import { ringpost, waitUntil } from "./ringpost.ts";
import { openChat, saveChat } from "./store.ts";

const { MODEL_URL, MODEL, MODEL_API_KEY: apiKey } = process.env;
const model = createOpenAICompatible({ name: "model", baseURL: MODEL_URL!, apiKey })(MODEL!);

type Body = { id: string; messages: UIMessage[]; trigger: string; messageId?: string };

export async function handleChat(request: Request, user: string) {
  const body = (await request.json()) as Body;
  if (!openChat(body.id, user)) return new Response("Not your chat.", { status: 403 });
  const editedId = body.trigger === "submit-message" ? body.messageId : undefined;
  const options = { room: body.id, user, body, waitUntil, runIfUnavailable: true };
  return relay(ringpost, options, async (abortSignal) => {
    const result = streamText({
      model,
      messages: await convertToModelMessages(body.messages),
      abortSignal,
    });
    return createUIMessageStreamResponse({
      stream: toUIMessageStream({
        stream: result.stream,
        originalMessages: body.messages,
        generateMessageId: generateId,
        onEnd: ({ messages }) => saveChat(body.id, messages, editedId),
      }),
    });
  });
}
