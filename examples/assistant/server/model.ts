import { createOpenAICompatible } from "@ai-sdk/openai-compatible";

import { scriptedModel } from "./scripted/model.ts";

/** Returns the model that the environment names, or else the scripted one. Any model of the AI SDK can go here. */
export function chooseModel() {
  const { MODEL, OPENAI_API_KEY: apiKey, OPENAI_BASE_URL: baseURL = "https://api.openai.com/v1" } = process.env;
  return MODEL ? createOpenAICompatible({ name: "provider", baseURL, apiKey })(MODEL) : scriptedModel;
}
