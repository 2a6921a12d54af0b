import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { Client } from "@colyseus/sdk";
import { WebSocket } from "ws";

import { colyseus } from "./examples.js";
import { Cluster, keyOf, platform, until } from "./harness.js";

/** A fourth node owns none of this many IDs in about one run of 1,000. */
const GAMES = 24;
const skip = platform.withoutCluster;

/** A game, with its players and the scores that they should see. */
class Game {
  players = [];
  /** The close codes of the connections that players lost, whether or not they came back. */
  disconnects = [];
  #scores = {};

  static async create(t, node) {
    const { data } = await clientOf(node).http.post("/games");
    const game = Object.assign(new Game(), { id: data.roomId, host: node });
    t.after(() => game.players.forEach(quit));
    return game;
  }

  async join(client) {
    const player = await client.joinById(this.id);
    player.onDrop((code) => this.disconnects.push(code));
    player.onLeave((code) => this.disconnects.push(code));
    this.players.push(player);
    this.#scores[player.sessionId] = 0;
  }

  /** Lets every player score, and waits until each of them sees all points so far. */
  async playRound() {
    for (const player of this.players) {
      player.send("click");
      this.#scores[player.sessionId]++;
    }
    const isCurrent = ({ state }) => isDeepStrictEqual(state?.scores?.toJSON(), this.#scores);
    await until(`everyone in ${this.id} sees the scores`, () => this.players.every(isCurrent));
  }
}

const clientOf = (node) => new Client(`http://127.0.0.1:${node.port}`);

function quit(player) {
  player.reconnection.enabled = false;
  player.connection.close();
}

test("games survive a new node, which hosts new games", { skip }, async (t) => {
  const cluster = await Cluster.start(t, colyseus);
  const nodeAt = (index) => cluster.nodes[index % cluster.nodes.length];
  const createGames = () =>
    Promise.all(Array.from({ length: GAMES }, (_, index) => Game.create(t, nodeAt(index))));
  const playRound = (games) => Promise.all(games.map((game) => game.playRound()));

  const running = await createGames();
  for (const [index, game] of running.entries()) {
    await Promise.all([index, index + 1].map((at) => game.join(clientOf(nodeAt(at)))));
  }
  await playRound(running);
  // Nobody has joined these yet, so only the server's own request keeps their IDs in place.
  const empty = await createGames();

  let hasJoined = false;
  const play = async () => {
    while (!hasJoined) await playRound(running);
  };
  await Promise.all([play(), cluster.add(1).finally(() => (hasJoined = true))]);

  const games = [...empty, ...running, ...(await createGames())];
  for (const game of games) await Promise.all(cluster.nodes.map((node) => game.join(clientOf(node))));
  await playRound(games);
  for (const game of games) {
    assert.equal(await cluster.holderOf(game.id), game.host, `${game.id} is where it was created`);
    assert.deepEqual(game.disconnects, []);
  }
  assert.ok(games.some((game) => game.host.id === "n4"));
});

test("games survive when a node that forwards their players stops", { skip }, async (t) => {
  const cluster = await Cluster.start(t, colyseus);
  const [forwarder, ...hosts] = cluster.nodes;
  const games = await Promise.all([...hosts, ...hosts].map((node) => Game.create(t, node)));
  const playRound = () => Promise.all(games.map((game) => game.playRound()));

  // The load balancer sends every player through one node, and their reconnects through the others.
  cluster.nodes = [forwarder];
  const client = new Client(`http://${cluster.address}`);
  for (const game of games) await Promise.all([game.join(client), game.join(client)]);
  cluster.nodes = [forwarder, ...hosts];
  await playRound();

  const players = games.flatMap((game) => game.players);
  const mayReconnect = (player) => Date.now() - player.joinedAtTime > player.reconnection.minUptime;
  await until("the players have been there long enough to reconnect", () => players.every(mayReconnect));
  let reconnects = 0;
  for (const player of players) player.onReconnect(() => reconnects++);
  await cluster.stop(forwarder);
  await until("every player is back", () => reconnects === players.length);

  // The scores include the first round, so everyone has kept their seat.
  await playRound();
  for (const game of games) assert.deepEqual(game.disconnects, [1001, 1001]);
});

test("an odd URL cannot join a game under another key", { skip }, async (t) => {
  const [node] = (await Cluster.start(t, colyseus, 2)).nodes;
  const game = await Game.create(t, node);
  const { data: seat } = await clientOf(node).http.post(`/matchmake/joinById/${game.id}`, {
    body: {},
  });
  // Colyseus reads only the last two segments.
  const path = `/a/b/${await keyOf(node.admin, node.id, "other")}/${seat.processId}/${game.id}`;
  const socket = new WebSocket(`ws://127.0.0.1:${node.port}${path}?sessionId=${seat.sessionId}`);
  t.after(() => socket.terminate());
  const [message] = await once(socket, "message");
  assert.match(String(message), /onAuth failed/);
});
