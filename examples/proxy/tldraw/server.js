// A tldraw sync server whose boards exist only in memory, and move between instances. Its node
// needs `--key path:2 --handoff-path /handoff`.

import { InMemorySyncStorage, TLSocketRoom } from "@tldraw/sync-core";
import express from "express";
import { createHandoff } from "ringpost/handoff";
import { WebSocketServer } from "ws";

import { isRoutedBy } from "../key.js";

/** @type {Map<string, TLSocketRoom>} An empty room stays here until it is released. */
const rooms = new Map();

const handoff = createHandoff({
  release(id) {
    const room = rooms.get(id);
    if (!room) return;
    // Close first, so that no edit is accepted after the snapshot.
    room.close();
    rooms.delete(id);
    return JSON.stringify(room.getCurrentSnapshot());
  },
  restore(id, state) {
    const storage = new InMemorySyncStorage({ snapshot: JSON.parse(state.toString()) });
    rooms.get(id)?.close();
    rooms.set(id, new TLSocketRoom({ storage }));
  },
});

const server = express().all("/handoff", handoff).listen(Number(process.env.PORT ?? 5858), "127.0.0.1");

// Clients connect to /connect/ID.
new WebSocketServer({ server }).on("connection", (socket, request) => {
  socket.on("error", console.error);
  const url = URL.parse(request.url ?? "", "http://localhost");
  const id = url?.pathname.match(/^\/connect\/([\w-]+)$/)?.[1];
  const sessionId = url?.searchParams.get("sessionId");
  if (!id || !sessionId || !isRoutedBy(id, request.headers["ringpost-key"])) return socket.close(1008);
  const room = rooms.get(id) ?? new TLSocketRoom({ storage: new InMemorySyncStorage() });
  rooms.set(id, room);
  room.handleSocketConnect({ sessionId, socket });
});
