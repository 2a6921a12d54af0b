// An AI SDK language model that plays back script.ts, so the example needs no account or API key.

import { randomUUID } from "node:crypto";
import * as web from "node:stream/web";
import { setTimeout as sleep } from "node:timers/promises";

import type { LanguageModelV4, LanguageModelV4StreamPart } from "@ai-sdk/provider";

import { nextStep, type Step } from "./script.ts";

/** Splits text into tokens, each a word plus its trailing whitespace. */
export const tokensOf = (text: string) => text.match(/\S+\s*/g) ?? [];

async function* play(step: Step, signal?: AbortSignal): AsyncGenerator<LanguageModelV4StreamPart> {
  const tokens = tokensOf(step.text);
  const startedAt = performance.now();
  yield { type: "text-start", id: "text" };
  for (const [index, delta] of tokens.entries()) {
    const earlyMs = startedAt + (index * 1000) / (step.tokensPerS ?? 40) - performance.now();
    if (earlyMs > 10) await sleep(earlyMs);
    if (signal?.aborted) {
      console.log(`model: aborted after ${index} of ${tokens.length} tokens`);
      throw signal.reason;
    }
    yield { type: "text-delta", id: "text", delta };
  }
  yield { type: "text-end", id: "text" };

  if (step.error) yield { type: "error", error: new Error(step.error) };
  if (step.tool) {
    yield { type: "tool-call", toolCallId: randomUUID(), toolName: step.tool, input: JSON.stringify(step.input ?? {}) };
  }
  yield {
    type: "finish",
    finishReason: { unified: step.error ? "error" : step.tool ? "tool-calls" : "stop", raw: undefined },
    usage: {
      inputTokens: { total: 0, noCache: 0, cacheRead: 0, cacheWrite: 0 },
      outputTokens: { total: tokens.length, text: tokens.length, reasoning: 0 },
    },
  };
}

export const scriptedModel: LanguageModelV4 = {
  specificationVersion: "v4",
  provider: "example",
  modelId: "scripted",
  supportedUrls: {},
  doGenerate: () => Promise.reject(new Error("the scripted model only streams")),
  doStream: async ({ prompt, abortSignal }) => ({
    stream: web.ReadableStream.from(play(nextStep(prompt), abortSignal)) as ReadableStream,
  }),
};
