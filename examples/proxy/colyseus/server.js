// A game in which every click scores a point. Games exist only in this process's memory. Its node
// needs `--key path:3,path:2`.

import {
  createEndpoint, createRouter, defineRoom, defineServer, generateId, matchMaker, Room,
} from "@colyseus/core";
import { schema, t } from "@colyseus/schema";

import { isRoutedBy } from "../key.js";

/** One ID in N is local in a ring of N nodes, and none is while this node is outside the ring. */
const DRAWS_MAX = 1000;

async function askNode(path) {
  const response = await fetch(process.env.RINGPOST_ADMIN_URL + path);
  if (!response.ok) throw new Error(`the node responded with ${response.status}`);
  return response.json();
}

/** Returns a new room ID that every node routes to this instance. */
async function localRoomId() {
  for (let draw = 0; draw < DRAWS_MAX; draw++) {
    const id = generateId();
    if (!(await askNode(`/locate?user=${id}`)).local) continue;
    // This request pins the ID to the instance that it reaches, which can be another one if the
    // ring has changed since the lookup.
    const { processId } = await askNode(`/v1/keys/${id}/healthz`);
    if (processId === matchMaker.processId) return id;
  }
  throw new Error("this instance is not accepting new games");
}

const GameState = schema({ scores: t.map("number") }, "GameState");

class Game extends Room {
  state = new GameState();

  messages = {
    click: ({ sessionId }) => {
      const { scores } = this.state;
      scores.set(sessionId, scores.get(sessionId) + 1);
    },
  };

  async onCreate() {
    this.roomId = await localRoomId();
  }

  onAuth(client, options, { headers }) {
    return isRoutedBy(this.roomId, headers.get("ringpost-key"));
  }

  onJoin({ sessionId }) {
    this.state.scores.set(sessionId, 0);
  }

  onDrop(client) {
    // A node that stops also closes the connections that it forwards to other instances.
    this.allowReconnection(client, 30);
  }

  onLeave({ sessionId }) {
    this.state.scores.delete(sessionId);
  }
}

const routes = createRouter({
  // This path has no key, so the game starts on whichever instance the load balancer picks.
  createGame: createEndpoint("/games", { method: "POST" }, async () => {
    const { roomId } = await matchMaker.createRoom("game", {});
    return { roomId };
  }),
  health: createEndpoint("/healthz", { method: "GET" }, async () => ({
    processId: matchMaker.processId,
  })),
});

const server = defineServer({ rooms: { game: defineRoom(Game) }, routes, greet: false });
await server.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
