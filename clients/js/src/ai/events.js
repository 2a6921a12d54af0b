// Converts between the AI SDK's chunks and HTTP responses that carry them as server-sent events.

import { jsonSchema, parseJsonEventStream, UI_MESSAGE_STREAM_HEADERS } from "ai";

/** @import { Part } from "../../index.d.ts" */

/**
 * After this much silence, a response sends a comment. That keeps proxies from closing it, and lets
 * the page distinguish a slow model from a dead backend.
 */
export const KEEP_ALIVE_MS = 3000;

/**
 * @param {Response} response
 * @returns {ReadableStream<any>}
 */
export function chunksOf({ body }) {
  const stream = body ?? new Blob().stream();
  return parseJsonEventStream({ stream, schema: jsonSchema({}) }).pipeThrough(
    new TransformStream({
      transform(result, controller) {
        if (!result.success) throw result.error;
        controller.enqueue(result.value);
      },
    }),
  );
}

/**
 * Like the AI SDK's `createUIMessageStreamResponse` with `keepAliveMs`, but that keeps its timer
 * running for as long as the body is neither read to its end nor cancelled.
 * @param {ReadableStream<Part>} chunks
 * @param {Headers} [original] the headers of the app's own response
 */
export function toResponse(chunks, original) {
  const headers = new Headers(original);
  for (const name of ["content-length", "content-encoding"]) headers.delete(name);
  for (const [name, value] of Object.entries(UI_MESSAGE_STREAM_HEADERS)) {
    if (!headers.has(name)) headers.set(name, value);
  }
  const reader = chunks.getReader();
  /** @type {ReadableStream<string>} */
  const events = new ReadableStream({
    async pull(controller) {
      const timer = setInterval(() => controller.enqueue(": keep-alive\n\n"), KEEP_ALIVE_MS);
      const { done, value } = await reader.read().finally(() => clearInterval(timer));
      controller.enqueue(`data: ${done ? "[DONE]" : JSON.stringify(value)}\n\n`);
      if (done) controller.close();
    },
    cancel: () => reader.cancel(),
  });
  return new Response(events.pipeThrough(new TextEncoderStream()), { headers });
}
