// A game in which every click scores a point. Games exist only in memory, and move between
// instances. Its node needs `--key path:3,path:2 --handoff-path /handoff`.

import { defineRoom, defineServer, matchMaker, Room } from "@colyseus/core";
import { $changes, schema, t } from "@colyseus/schema";
import { createHandoff } from "ringpost/handoff";

import { isRoutedBy } from "../key.js";

/** @import { AuthContext, Client } from "@colyseus/core" */

const RECONNECT_SECONDS = 30;

const Player = schema({ score: t.number() }, "Player");
// Clients keep their schema through a deploy, so only ever append fields.
const GameState = schema({ players: t.map(Player) }, "GameState");

class Game extends Room {
  state = new GameState();
  /** @type {Map<string, Client>} Everyone with a seat, whether or not they are connected. */
  seats = new Map();

  messages = {
    /** @param {Client} client */
    click: ({ sessionId }) => {
      const player = this.state.players.get(sessionId);
      if (player) player.score++;
    },
  };

  /** @param {{ id: string }} options */
  onCreate({ id }) {
    this.roomId = id;
  }

  /** @param {Client} client @param {unknown} options @param {AuthContext} context */
  onAuth(client, options, { headers }) {
    return isRoutedBy(this.roomId, headers.get("ringpost-key"));
  }

  /** @param {Client} client */
  onJoin(client) {
    this.seats.set(client.sessionId, client);
    this.state.players.set(client.sessionId, new Player({ score: 0 }));
  }

  /** @param {Client} client */
  onDrop(client) {
    this.allowReconnection(client, RECONNECT_SECONDS).catch(() => {});
  }

  /** @param {Client} client It has a new reconnection token. */
  onReconnect(client) {
    this.seats.set(client.sessionId, client);
  }

  /** @param {Client} client */
  onLeave({ sessionId }) {
    this.seats.delete(sessionId);
    this.state.players.delete(sessionId);
  }

  /** Clients know each object in the state by a number, which this private object counts out. */
  get numbering() {
    return /** @type {any} */ (this.state)[$changes].root;
  }

  save() {
    const seats = [...this.seats.values()].map(({ sessionId, reconnectionToken, auth }) => ({ sessionId, reconnectionToken, auth }));
    return JSON.stringify({ state: this.state, seats, nextId: this.numbering.nextUniqueId });
  }

  /** @param {string} saved */
  load(saved) {
    const { state, seats, nextId } = JSON.parse(saved);
    // If a number were used again, clients would mistake one object for another.
    this.numbering.nextUniqueId = Math.max(nextId, this.numbering.nextUniqueId);
    this.state.restore(state);
    for (const seat of seats) {
      this.seats.set(seat.sessionId, seat);
      this.allowReconnection(seat, RECONNECT_SECONDS).catch(() => this.onLeave(seat));
    }
  }
}

/** @param {string} id */
function find(id) {
  const room = matchMaker.getLocalRoomById(id);
  return room instanceof Game ? room : undefined;
}

const handoff = createHandoff({
  async release(id) {
    // Save first, because `disconnect` runs `onLeave` for every player.
    const saved = find(id)?.save();
    await find(id)?.disconnect();
    return saved;
  },
  async restore(id, saved) {
    await find(id)?.disconnect();
    await matchMaker.createRoom("game", { id });
    find(id)?.load(saved.toString());
  },
});

// The other methods would create a game under the key "game", with options from the client.
matchMaker.controller.exposedMethods = ["joinById", "reconnect"];

const server = defineServer({
  rooms: { game: defineRoom(Game) },
  greet: false,
  express(app) {
    app.all("/handoff", handoff);
    // The client chooses the ID, so this request already reaches the game's instance.
    app.post("/games/:id", async ({ params: { id }, headers }, response) => {
      if (!/^[\w-]{8,64}$/.test(id) || !isRoutedBy(id, headers["ringpost-key"])) return response.sendStatus(400);
      if (!find(id)) await matchMaker.createRoom("game", { id });
      response.json({ roomId: id });
    });
  },
});
await server.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
