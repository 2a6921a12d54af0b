// Entry point of `ringpost/ai/backend`. docs/reference/ai-sdk.md describes it.

export { textOf } from "./chunks.js";
export { loadMessages, loadText } from "./history.js";
export { relay } from "./relay.js";
export { respond } from "./respond.js";
export { originOf } from "./turns.js";
