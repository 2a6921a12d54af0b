// Helpers shared by the `ringpost/backend` tests.

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { createBackend } from "ringpost/backend";

export const adminUrl = (node) => `http://${node.adminAddress}`;

/**
 * Creates a backend client that records its `requests`. `intercept(request, forward)` can respond
 * instead of the node.
 */
export function backendOf(nodes, { intercept = (_, forward) => forward(), ...options } = {}) {
  const requests = [];
  const record = async (url, init) => {
    const json = typeof init.body === "string" ? JSON.parse(init.body) : undefined;
    const request = { ...init, url: new URL(url), json, number: requests.length, at: performance.now() };
    requests.push(request);
    return intercept(request, (changes) => fetch(url, { ...init, ...changes }));
  };
  const backend = createBackend({ nodes: nodes.map(adminUrl), timeoutMs: 60_000, fetch: record, ...options });
  return { ...backend, requests };
}

/** Forwards a request to the node, then fails as if the response had been lost. */
export async function loseResponse(forward) {
  await (await forward()).arrayBuffer();
  throw new TypeError("fetch failed");
}

export const messagesIn = async (backend, room) => (await backend.getRoomMessages(room, { limit: 1000 })).messages;
export const bodiesIn = async (backend, room) => (await messagesIn(backend, room)).map(({ body }) => body);

/** Creates a temporary folder containing `files`. It is removed when the process exits. */
export function folderWith(files) {
  const folder = mkdtempSync(join(tmpdir(), "ringpost-backend-"));
  process.once("exit", () => rmSync(folder, { recursive: true }));
  for (const [name, text] of Object.entries(files)) writeFileSync(join(folder, name), text, { mode: 0o600 });
  return folder;
}

/** Runs an HTTP server until the test ends. The result can be passed to `backendOf` as a node. */
export async function serve(test, handler) {
  const server = createServer(handler);
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  test.after(() => server.close().closeAllConnections());
  return { adminAddress: `127.0.0.1:${server.address().port}` };
}
