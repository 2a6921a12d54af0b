// A Hocuspocus server whose documents exist only in memory, and move between instances. Its node
// needs `--key query:doc --handoff-path /handoff`.

import { setTimeout } from "node:timers/promises";

import { Server } from "@hocuspocus/server";
import { createHandoff } from "ringpost/handoff";
import { encodeStateAsUpdate } from "yjs";

import { isRoutedBy } from "../key.js";

/** @type {Map<string, Uint8Array>} Hocuspocus unloads a document when its last client leaves. */
const stored = new Map();

/**
 * Waits until Hocuspocus has noticed the last close, and has stored the document.
 * @param {string} name
 */
async function unload(name) {
  const { hocuspocus } = server;
  while (hocuspocus.documents.has(name) || hocuspocus.loadingDocuments.has(name)) {
    const document = hocuspocus.documents.get(name);
    if (document) await hocuspocus.unloadDocument(document);
    await setTimeout(5);
  }
}

const handoff = createHandoff({
  async release(name) {
    await unload(name);
    const state = stored.get(name);
    stored.delete(name);
    return state;
  },
  async restore(name, state) {
    await unload(name);
    stored.set(name, state);
  },
});

const server = new Server({
  address: "127.0.0.1",
  port: Number(process.env.PORT ?? 1234),
  async onConnect({ documentName, requestHeaders }) {
    if (!isRoutedBy(documentName, requestHeaders.get("ringpost-key"))) throw new Error("wrong ?doc=");
  },
  onLoadDocument: async ({ documentName }) => stored.get(documentName),
  onStoreDocument: async ({ documentName, document }) => stored.set(documentName, encodeStateAsUpdate(document)),
  async onRequest({ request, response }) {
    if (request.url !== "/handoff") return;
    await handoff(request, response);
    // An empty rejection keeps Hocuspocus from sending its own response.
    return Promise.reject();
  },
});
await server.listen();
