// Puts servers through a scale-out and a rolling deploy with their own clients, and checks that
// every acknowledged edit is still there afterward. Some know nothing of Ringpost, and run with
// default flags. The others have no database, and rely on `--handoff-path`.

import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { HocuspocusProvider } from "@hocuspocus/provider";
import { atom } from "@tldraw/state";
import { Store } from "@tldraw/store";
import { ClientWebSocketAdapter, TLSyncClient } from "@tldraw/sync-core";
import { createTLSchema, PageRecordType } from "@tldraw/tlschema";
import { io } from "socket.io-client";

import { fastapi, fastapiInMemory, hocuspocus, hocuspocusInMemory, socketIoLists, tldraw } from "./examples.js";
import { Cluster, keyOf, platform, scratch, START_MS, until, withoutPython } from "./harness.js";

/** The pause between a client's edits, which sets the load. */
const PACE_MS = 50;

// Each client has `isReady()`, `add(item)`, `close()`, the `items()` that it sees, and the set of
// its own items that the server has `acknowledged`. It calls `onDrop` when it loses its connection,
// and then reconnects.

function hocuspocusClient(address, room, onDrop) {
  const acknowledged = new Set();
  let pending;
  const provider = new HocuspocusProvider({
    url: `ws://${address}/?doc=${room}`,
    name: room,
    onClose: onDrop,
    onUnsyncedChanges: ({ number }) => number === 0 && pending && acknowledged.add(pending),
  });
  const map = provider.document.getMap();
  return {
    acknowledged,
    isReady: () => provider.synced && !provider.hasUnsyncedChanges,
    add: (item) => (map.set(item, true), (pending = item)),
    items: () => [...map.keys()],
    close: () => (provider.destroy(), provider.document.destroy()),
  };
}

function socketIoClient(address, room, onDrop, transport = "websocket") {
  const acknowledged = new Set();
  let items;
  const socket = io(`http://${address}`, { query: { room }, transports: [transport], forceNew: true })
    .on("items", (all) => (items = all))
    .on("disconnect", onDrop);
  return {
    acknowledged,
    isReady: () => socket.connected && items !== undefined,
    add: (item) => socket.emit("add", item, () => acknowledged.add(item)),
    items: () => items,
    close: () => socket.close(),
  };
}

/** Has the parts of `useSync`, without React. Each item is a page. */
function tldrawClient(address, room, onDrop) {
  const [pushes, acknowledged] = [new Map(), new Set()];
  const store = new Store({ schema: createTLSchema(), props: { defaultName: "" } });
  const url = `ws://${address}/connect/${room}?sessionId=${crypto.randomUUID()}`;
  const socket = new ClientWebSocketAdapter(() => url);
  const send = socket.sendMessage.bind(socket);
  socket.sendMessage = (message) => {
    if (message.type === "push") pushes.set(message.clientClock, Object.values(message.diff ?? {}));
    send(message);
  };
  socket.onReceiveMessage(({ data = [] }) => {
    const commits = data.filter(({ action }) => action === "commit");
    for (const [, page] of commits.flatMap(({ clientClock }) => pushes.get(clientClock))) acknowledged.add(page.name);
  });
  socket.onStatusChange(({ status }) => status !== "online" && onDrop());
  const client = new TLSyncClient({ store, socket, presence: atom("presence", null), onLoad() {}, onSyncError: assert.fail });
  return {
    acknowledged,
    isReady: () => client.isConnectedToRoom,
    add: (name) => store.put([PageRecordType.create({ name, index: "a1" })]),
    items: () => store.allRecords().map((record) => record.name),
    close: () => (client.close(), socket.close(), store.dispose()),
  };
}

function webSocketClient(address, room, onDrop) {
  const [sent, acknowledged] = [new Set(), new Set()];
  let socket, items, isClosed;
  const connect = () => {
    socket = new WebSocket(`ws://${address}/rooms/${room}`);
    socket.onmessage = ({ data }) => {
      const message = JSON.parse(data);
      items = message.items ?? items;
      if (sent.has(message.added)) acknowledged.add(message.added);
    };
    socket.onclose = async () => {
      onDrop();
      await setTimeout(500);
      if (!isClosed) connect();
    };
  };
  connect();
  return {
    acknowledged,
    isReady: () => socket.readyState === WebSocket.OPEN && items !== undefined,
    add: (item) => (sent.add(item), socket.send(item)),
    items: () => items,
    close: () => ((isClosed = true), socket.close()),
  };
}

/**
 * A room with two users who keep editing it. If `reloads`, a user who is disconnected starts afresh,
 * as by reloading a page. Otherwise a Yjs client would upload whatever the server has lost.
 */
class Room {
  #clients = [];
  #users = [];
  #isOpen = true;
  #edits = 0;

  constructor(t, name, connect, reloads) {
    this.name = name;
    // Only Socket.IO has a choice of transports.
    this.#users = ["websocket", "polling"].map(async (transport) => {
      while (this.#isOpen) await this.#edit((onDrop) => connect(name, onDrop, transport), reloads);
    });
    t.after(() => this.leave());
  }

  async #edit(connect, reloads) {
    let isOver = false;
    const client = connect(() => (isOver = reloads));
    this.#clients.push(client);
    for (; this.#isOpen && !isOver; await setTimeout(PACE_MS)) {
      if (client.isReady()) client.add(`edit ${++this.#edits}`);
    }
    client.close();
  }

  get acknowledged() {
    return this.#clients.flatMap((client) => [...client.acknowledged]);
  }

  /** Waits until the server has acknowledged a new edit from both users. */
  async progress(label) {
    const since = this.#edits;
    const isNew = (item) => Number(item.split(" ")[1]) > since;
    const active = () => this.#clients.filter((client) => client.acknowledged.values().some(isNew));
    await until(`${this.name} is edited ${label}`, () => active().length >= 2, START_MS);
  }

  async leave() {
    this.#isOpen = false;
    await Promise.all(this.#users);
  }
}

async function deploy(t, app, client) {
  const cluster = await Cluster.start(t, { ...app, env: { DATA_DIR: scratch(t) } }, 2);
  const connect = (...args) => client(cluster.address, ...args);
  const [busy, idle] = [[], []];
  const holders = () => Promise.all([...busy, ...idle].map((room) => cluster.holderOf(room.name)));
  const progress = (label) => Promise.all(busy.map((room) => room.progress(label)));

  /** Opens three rooms on a node. Everyone leaves the third, which then stays unused. */
  const openRooms = async ({ id, admin }) => {
    const open = async (kind) =>
      new Room(t, await keyOf(admin, id, `${id}-${kind}-`), connect, kind === "reloading");
    busy.push(await open("reconnecting"), await open("reloading"));
    const room = await open("idle");
    await room.progress("before everyone leaves");
    await room.leave();
    idle.push(room);
  };
  await Promise.all(cluster.nodes.map(openRooms));
  await progress("at the start");

  const before = await holders();
  const added = await cluster.add(2);
  await progress("after the scale-out");
  assert.deepEqual(await holders(), before, "no room moves to a new instance");
  await Promise.all(added.map(openRooms));
  await progress("on the new instances");

  const old = [...cluster.nodes];
  assert.deepEqual(new Set(await holders()), new Set(old), "every instance has rooms");
  let moves = 0;
  for (const node of old) {
    await cluster.add(1);
    moves += (await holders()).filter((holder) => holder === node).length;
    await cluster.stop(node);
    await progress(`after ${node.id} has stopped`);
  }
  assert.ok((await holders()).every((holder) => !old.includes(holder)), "every room has moved");

  const rooms = [...busy, ...idle];
  await Promise.all(rooms.map((room) => room.leave()));
  const lost = [];
  for (const { name, acknowledged } of rooms) {
    const reader = connect(name, () => {});
    await until(`${name} loads`, reader.isReady).finally(reader.close);
    const missing = new Set(acknowledged).difference(new Set(reader.items()));
    lost.push(...missing.values().map((item) => `${name}: ${item}`));
  }
  const total = rooms.flatMap((room) => room.acknowledged).length;
  t.diagnostic(`${total} edits acknowledged, ${lost.length} lost; ${rooms.length} rooms, ${moves} moves`);
  assert.equal(lost.length, 0, `lost ${lost.slice(0, 5).join(", ")}`);
}

const skip = platform.withoutCluster;

test("Hocuspocus loses no edit in a deploy", { skip }, (t) => deploy(t, hocuspocus, hocuspocusClient));

test("Socket.IO under npm start loses no edit in a deploy", { skip }, (t) =>
  deploy(t, socketIoLists, socketIoClient),
);

test("FastAPI loses no edit in a deploy", { skip: skip || withoutPython("fastapi, uvicorn, websockets") }, (t) =>
  deploy(t, fastapi, webSocketClient),
);

test("Hocuspocus without a database loses no edit in a deploy", { skip }, (t) =>
  deploy(t, hocuspocusInMemory, hocuspocusClient),
);

test("FastAPI without a database loses no edit in a deploy", { skip: skip || withoutPython("fastapi, uvicorn, websockets, ringpost") }, (t) =>
  deploy(t, fastapiInMemory, webSocketClient),
);

// This test is last, because its globals would make the other clients assume a browser.
test("tldraw without a database loses no edit in a deploy", { skip }, (t) => {
  // The client listens to these for a reason to reconnect, and sends its changes once per frame.
  globalThis.window = Object.assign(new EventTarget(), { devicePixelRatio: 1 });
  globalThis.document = new EventTarget();
  setMaxListeners(0, window, document);
  globalThis.requestAnimationFrame = (callback) => globalThis.setTimeout(callback, 16);
  globalThis.cancelAnimationFrame = clearTimeout;
  return deploy(t, tldraw, tldrawClient);
});
