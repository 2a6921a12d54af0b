import { createOpenAICompatible } from "@ai-sdk/openai-compatible";

import { scriptedModel } from "./scripted/model.ts";

/**
 * Returns the model configured in the environment, or the scripted model by default. Any AI SDK
 * model works here.
 */
export function chooseModel() {
  const { MODEL, OPENAI_API_KEY: apiKey, OPENAI_BASE_URL: baseURL = "https://api.openai.com/v1" } = process.env;
  return MODEL ? createOpenAICompatible({ name: "provider", baseURL, apiKey })(MODEL) : scriptedModel;
}
