// Posts a turn to the application's backend.

import { HttpChatTransport, isToolUIPart } from "ai";

import { originOf } from "./turns.js";

/** @import { ChatTransport, UIMessage } from "ai" */
/** @typedef {Parameters<ChatTransport<UIMessage>["sendMessages"]>[0]} SendOptions */

/** The AI SDK's request, with its options and errors, for a response of JSON. @extends {HttpChatTransport<any>} */
class Post extends HttpChatTransport {
  /** @param {ReadableStream} body */
  processResponseStream(body) {
    return body;
  }
}

/**
 * Returns the id of the answer, or `null` if there is none. The request is never aborted: Stop needs that id.
 * @param {import("../../ai.d.ts").RoomTransportOptions} settings @param {SendOptions} options
 * @param {import("../../ai-backend.d.ts").TurnRequest} request
 * @returns {Promise<string | null>}
 */
export async function post(settings, options, request) {
  const message = request.message.role === "assistant" ? onlyCalls(request.message) : request.message;
  const transport = new Post({
    ...settings,
    prepareSendMessagesRequest: ({ body }) => ({ body: { ...body, ...request, message } }),
  });
  const body = await transport.sendMessages({ ...options, abortSignal: undefined });
  return (await new Response(body).json()).answer;
}

/** The backend has the rest of an answer, which may be long. @param {UIMessage} message */
function onlyCalls(message) {
  return { ...message, parts: message.parts.filter(isToolUIPart), metadata: { ringpost: originOf(message) } };
}
