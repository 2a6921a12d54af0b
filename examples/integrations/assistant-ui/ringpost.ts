import { createBackend } from "ringpost/backend";

const { RINGPOST_NODES = "http://localhost:7201", RINGPOST_URLS = "localhost:7001" } = process.env;
export const ringpost = createBackend({ nodes: RINGPOST_NODES.split(",") });
export const urls = RINGPOST_URLS.split(",");

/** The responses in progress, including those whose browser has disconnected. */
export const responses = new Set<Promise<void>>();
export function waitUntil(response: Promise<void>) {
  responses.add(response);
  response.then(() => responses.delete(response));
}
