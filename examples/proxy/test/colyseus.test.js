import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { Client } from "@colyseus/sdk";
import { WebSocket } from "ws";

import { colyseus } from "./examples.js";
import { Cluster, keyOf, platform, START_MS, until } from "./harness.js";

/** The pause between a busy player's clicks, which sets the load. */
const PACE_MS = 50;
const skip = platform.withoutCluster;

/** A game, with its players. A click counts once its player has seen the point. */
class Game {
  players = [];
  /** The close codes of the connections that players lost, whether or not they came back. */
  disconnects = [];
  hasEnded = false;
  /** The points that players had seen, and that were then taken away. */
  lost = 0;
  /** How often a client has taken one player's object for another's. */
  mixups = 0;
  /** The score that each player last saw for themselves. */
  scores = new Map();

  /** Creates a game that `node` hosts. */
  static async create(t, node, prefix = "game") {
    const id = await keyOf(node.admin, node.id, `${node.id}-${prefix}-`);
    await clientOf(node).http.post(`/games/${id}`);
    const game = Object.assign(new Game(), { id });
    t.after(() => game.players.forEach(quit));
    return game;
  }

  async join(client) {
    const player = await client.joinById(this.id);
    player.reconnection.minUptime = 0;
    player.onDrop((code) => this.disconnects.push(code));
    player.onLeave((code) => (this.disconnects.push(code), (this.hasEnded = true)));
    const owners = new Map();
    player.onStateChange(({ players }) => {
      for (const [id, object] of players) if (owners.getOrInsert(object, id) !== id) this.mixups++;
      const score = players.get(player.sessionId)?.score ?? 0;
      this.lost += Math.max(0, this.scores.get(player.sessionId) - score);
      this.scores.set(player.sessionId, score);
    });
    this.players.push(player);
    this.scores.set(player.sessionId, 0);
  }

  /** Lets every connected player click. A click that crosses the node's Close frame is dropped. */
  click() {
    for (const player of this.players.filter(isConnected)) player.send("click");
  }

  /** Lets every player score, and waits until all of them see the same scores, or the game ends. */
  async playRound() {
    await until(`everyone in ${this.id} is connected`, () => this.hasEnded || this.players.every(isConnected), START_MS);
    const before = new Map(this.scores);
    this.click();
    const isCurrent = ({ state, sessionId }) => {
      const expected = Object.fromEntries(this.scores.entries().map(([id, score]) => [id, { score }]));
      return this.scores.get(sessionId) > before.get(sessionId) && isDeepStrictEqual(state.players.toJSON(), expected);
    };
    await until(`everyone in ${this.id} sees the scores`, () => this.hasEnded || this.players.every(isCurrent));
  }
}

const clientOf = (node) => new Client(`http://127.0.0.1:${node.port}`);
const isConnected = (player) => player.connection.isOpen && !player.reconnection.isReconnecting;

function quit(player) {
  player.reconnection.enabled = false;
  player.connection.close();
}

test("every game continues through a rolling deploy, and no point is lost", { skip }, async (t) => {
  const cluster = await Cluster.start(t, colyseus);
  const client = new Client(`http://${cluster.address}`);
  const old = [...cluster.nodes];
  const open = async (node, kind) => {
    const game = await Game.create(t, node, kind);
    // A player who leaves makes a gap in the numbers by which clients know the state's objects.
    const visitor = await client.joinById(game.id);
    await Promise.all([game.join(client), game.join(client)]);
    await visitor.leave();
    await game.playRound();
    return game;
  };
  const busy = await Promise.all(old.flatMap((node) => [open(node, "busy-a"), open(node, "busy-b")]));
  const idle = await Promise.all(old.map((node) => open(node, "idle")));
  const games = [...busy, ...idle];
  const clicking = setInterval(() => busy.forEach((game) => game.click()), PACE_MS);
  t.after(() => clearInterval(clicking));

  let moves = 0;
  for (const node of old) {
    await cluster.add(1);
    const holders = await Promise.all(games.map((game) => cluster.holderOf(game.id)));
    moves += holders.filter((holder) => holder === node).length;
    await cluster.stop(node);
  }
  clearInterval(clicking);

  await Promise.all(games.map((game) => game.playRound()));
  const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
  const points = sum(games.flatMap((game) => [...game.scores.values()]));
  const [ended, lost] = [games.filter((game) => game.hasEnded).length, sum(games.map((game) => game.lost))];
  t.diagnostic(`${games.length} games, ${ended} ended; ${points} points, ${lost} lost; ${moves} moves`);
  assert.deepEqual({ ended, lost }, { ended: 0, lost: 0 });
  assert.equal(sum(games.map((game) => game.mixups)), 0, "clients keep the players apart");
  assert.ok(moves >= games.length, "every game has moved");
  // A newcomer sees the same scores as those who were there all along.
  await Promise.all(games.map((game) => game.join(client).then(() => game.playRound())));
  assert.ok(games.every((game) => !game.hasEnded));
});

test("games survive when a node that forwards their players stops", { skip }, async (t) => {
  const cluster = await Cluster.start(t, colyseus);
  const [forwarder, ...hosts] = cluster.nodes;
  const games = await Promise.all([...hosts, ...hosts].map((node, index) => Game.create(t, node, `game-${index}`)));
  const playRound = () => Promise.all(games.map((game) => game.playRound()));

  // The load balancer sends every player through one node, and their reconnects through the others.
  cluster.nodes = [forwarder];
  const client = new Client(`http://${cluster.address}`);
  for (const game of games) await Promise.all([game.join(client), game.join(client)]);
  cluster.nodes = [forwarder, ...hosts];
  await playRound();

  const players = games.flatMap((game) => game.players);
  let reconnects = 0;
  for (const player of players) player.onReconnect(() => reconnects++);
  await cluster.stop(forwarder);
  await until("every player is back", () => reconnects === players.length);

  await playRound();
  for (const game of games) {
    assert.deepEqual(game.disconnects, [1001, 1001]);
    // The scores include the first round, so everyone has kept their seat.
    assert.deepEqual([...game.scores.values()], [2, 2]);
  }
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

test("a game can be created only under its own key", { skip }, async (t) => {
  const [node] = (await Cluster.start(t, colyseus, 1)).nodes;
  await assert.rejects(clientOf(node).create("game", { id: "some-game" }), /invalid method/);
  await assert.rejects(clientOf(node).http.post("/games/some%2Fgame"), { code: 400 });
});
