// The operations that main.ts measures. A name starts with the interface: `ws` is the client protocol
// through the JavaScript client, `http` the API through the backend library, and `live` the live lists.

import assert from "node:assert/strict";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import type { UIMessageChunk } from "ai";
import type { Client, Position } from "ringpost";
import { loadMessages, relay } from "ringpost/ai/backend";
import type { Backend, Message } from "ringpost/backend";
import { conversations, type Chat, type ListSnapshot, type Store } from "ringpost/live";

import { BACKEND_FLAGS, eventCount } from "./backend.ts";
import { Node, tokenOf, UNLIMITED, until } from "./node.ts";

export type World = { node: Node; size: number; api: Backend; ann: Client };
/** The work that is asked for. `once` is constant too, but cannot be repeated. */
type Job = "constant" | "once" | "linear";
export type Operation = [
  name: string,
  job: Job,
  run: (world: World, call: number) => Promise<unknown>,
  prepare?: (world: World) => Promise<unknown>,
];
/** Its operations share a node and run in order, so the destructive ones come last. */
export type Scenario = {
  name: string;
  unit: string;
  usualSize: number;
  /** Replaces the flags that lift the node's limits and let users log in without a token. */
  flags?: string;
  fill?: (node: Node, size: number) => Promise<unknown>;
  operations: Operation[];
};

const TEXT = "Here is what I found about your order. ".repeat(2);
const TOKENS = "--jwt-secret-file SECRET";
const ROOM = { room: "r" };
const times = <T>(count: number, make: (index: number) => T): T[] => Array.from({ length: count }, (_, n) => make(n));
const users = (count: number): string[] => times(count, (n) => `u${n}`);
const at = ({ epoch, offset }: Position): string => `${epoch}:${offset}`;
const member = (room: string, user: string): object => ({ type: "member", room, user, read: 0 });
const line = (room: string, from: string, n: number): object => ({ type: "message", room, from, id: `m${n}`, ts: 1.7e12 + n, body: TEXT });
const message = <To extends Message["to"]>(to: To, more?: Partial<Message>): Message<To> => ({ from: "shop", body: TEXT, ...more, to });

/** Sends through the API, a thousand at a time, and checks the receipts. */
async function send(api: Backend, messages: Message[]): Promise<void> {
  for (let start = 0; start < messages.length; start += 1000) {
    for (const receipt of await api.send(messages.slice(start, start + 1000))) {
      assert.notEqual(receipt.status, "failed", JSON.stringify(receipt));
    }
  }
}

async function allPages(page: (after: string | undefined) => Promise<{ next?: string }>): Promise<void> {
  let after: string | undefined;
  do after = (await page(after)).next;
  while (after);
}

function received(client: Client, count: number): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const off = client.on("message", () => --count === 0 && resolve());
  return promise.finally(off);
}

function shows<T>(store: Store<T>, isShown: (snapshot: T) => boolean): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const off = store.subscribe((snapshot) => isShown(snapshot) && resolve());
  if (isShown(store.snapshot())) resolve();
  return promise.finally(off);
}

async function inChat({ ann }: World, use?: (chat: Chat) => Promise<unknown>): Promise<void> {
  const list = conversations(ann);
  const chat = list.open("r");
  await shows(chat, ({ status }) => status === "live");
  await use?.(chat);
  list.close();
}

async function addChats({ api }: Node, size: number): Promise<void> {
  for (let n = 0; n < size; n += 10) await Promise.all(times(10, (more) => api.addMember(`c${n + more}`, "ann")));
  await send(api, times(size, (n) => message({ room: `c${n}` })));
}

/** Disconnects a new client of ann, which misses one message in each of `count` chats, and waits for `away`. */
function reconnect(name: string, job: Job, count: (size: number) => number, away?: (node: Node) => Promise<void>): Operation {
  const isLive = name.startsWith("live");
  let resume: () => Promise<unknown>;
  const prepare = async ({ node, api, size }: World): Promise<void> => {
    let socket: WebSocket | undefined;
    let gate = Promise.withResolvers<void>();
    gate.resolve();
    const client = await node.connect("ann", {
      catchUp: !isLive,
      backoffFirstMs: 20,
      fetch: (...request) => gate.promise.then(() => fetch(...request)),
      WebSocket: class extends WebSocket {
        constructor(url: string, protocols?: string[]) {
          super(url, protocols);
          this.addEventListener("open", ({ target }) => (socket = target as WebSocket));
        }
      },
    });
    const list = isLive ? conversations(client) : undefined;
    if (list) await shows(list, ({ status }) => status === "live");
    // A plain client gives no sign that it has loaded its rooms' positions.
    for (let round = 0; round < 5; round += 1) await node.quiet();
    gate = Promise.withResolvers<void>();
    socket?.close(4000);
    await until(() => client.state !== "connected");
    await send(api, times(count(size), (n) => message({ room: `c${n}` }, { id: name })));
    await away?.(node);
    const isCurrent = ({ status, rooms }: ListSnapshot): boolean => status === "live" && rooms[count(size) - 1].last?.id === name;
    resume = async () => {
      gate.resolve();
      await (list ? shows(list, isCurrent) : received(client, count(size)));
      await client.close();
    };
  };
  return [name, job, () => resume(), prepare];
}

/** Creates a user and a room of the same name for each call, with two messages. */
function ownRooms({ api }: World, prefix: string): Promise<unknown> {
  return Promise.all(times(21, async (n) => {
    await api.addMember(prefix + n, prefix + n);
    await send(api, times(2, () => message({ room: prefix + n }, { from: prefix + n })));
  }));
}

const removal = (name: string, remove: (api: Backend, name: string) => Promise<unknown>): Operation => [
  `http ${name}`, "constant", ({ api }, call) => remove(api, name + call), (world) => ownRooms(world, name),
];

async function* deltas(count: number): AsyncGenerator<string> {
  for (let n = 0; n < count; n += 1) yield "word ";
}

async function* chunks(count: number): AsyncGenerator<UIMessageChunk> {
  yield { type: "text-start", id: "t" };
  for await (const delta of deltas(count)) yield { type: "text-delta", id: "t", delta };
  yield { type: "text-end", id: "t" };
}

/** A user's CPU budget takes 2 s to refill. */
const budgetRefills = (): Promise<void> => sleep(2000);

let crowd: Client[] = [];

export const SCENARIOS: Scenario[] = [
  {
    name: "batch",
    unit: "messages, rooms or users in one call",
    usualSize: 10,
    operations: [
      ["http send to one room", "linear", ({ api, size }) => send(api, times(size, () => message({ room: "one" })))],
      ["http send from many to one room", "linear", ({ api, size }) => send(api, users(size).map((from) => message({ room: "many" }, { from })))],
      ["http send transient to one room", "linear", ({ api, size }) => send(api, times(size, () => message(ROOM, { qos: 0 })))],
      ["http send as_user to one room", "linear", ({ api, size }) => send(api, times(size, () => message(ROOM, { as_user: true }))), ({ api }) => api.addMember("r", "shop")],
      ["http send to users", "linear", ({ api, size }) => send(api, [message({ users: users(size) })])],
      ["http updateMembers", "linear", ({ api, size }) => api.updateMembers("team", { add: users(size) })],
      ["http pipe, 50 deltas each", "linear", ({ api, size }) => api.pipe(deltas(50 * size), { from: "bot", to: { room: "piped" } })],
      ["http relay, 50 deltas each", "linear", async ({ api, size }) => {
        const body = { messages: [{ id: "q", role: "user", parts: [{ type: "text", text: TEXT }] }] };
        const response = await relay(api, { room: "ai", user: "bob", body }, chunks(50 * size));
        assert.ok(response.ok && (await response.text()));
      }, ({ api }) => api.addMember("ai", "bob")],
      ["python send to one room", "linear", ({ node, size }) => node.python("room", size)],
      ["python async send to one room", "linear", ({ node, size }) => node.python("async", size)],
      ["python send to users", "linear", ({ node, size }) => node.python("users", size)],
      ["python relay, 50 deltas each", "linear", ({ node, size }) => node.python("relay", 50 * size), ({ api }) => api.addMember("relay", "bob")],
      ["python pipe, 50 deltas each", "linear", ({ node, size }) => node.python("pipe", 50 * size)],
      ["ws send to one room", "linear", ({ ann, size }) => Promise.all(times(size, () => ann.send({ room: "ws" }, TEXT)))],
      ["ws send to users", "linear", ({ ann, size }) => Promise.all(users(size).map((user) => ann.send({ user }, TEXT)))],
      ["ws append", "linear", ({ ann, size }) => Promise.all(times(size, () => ann.append({ room: "ws" }, "open", TEXT))), ({ ann }) => ann.send({ room: "ws" }, "", { id: "open", open: true })],
      ["ws cancel", "linear", ({ ann }) => ann.cancel({ room: "ws" }, "open2"), ({ ann, size }) => ann.send({ room: "ws" }, "word ".repeat(10 * size), { id: "open2", open: true })],
      ["ws join and leave", "linear", ({ ann, size }) => Promise.all(times(size, (n) => ann.join(`j${n}`).then(() => ann.leave(`j${n}`))))],
      ["ws presence", "linear", ({ ann, size }) => ann.presence(users(size))],
      ["ws subscribe and unsubscribe", "linear", ({ ann, size }) => ann.subscribe(users(size)).then(() => ann.unsubscribe(users(size)))],
      ["cli locate", "linear", ({ node, size }) => node.cli("locate", ...users(size), "--node", node.url)],
    ],
  },
  {
    name: "backend",
    unit: "calls or events",
    usualSize: 10,
    flags: `${UNLIMITED} ${BACKEND_FLAGS}`,
    operations: [
      ["ws call, with verifyCallback", "linear", async ({ ann, size }) => {
        for (let n = 0; n < size; n += 1) assert.equal(await ann.call("echo", n), n);
      }],
      ["http webhooks, with verifyEvents", "linear", async ({ api, size }) => {
        const expected = eventCount + size;
        await send(api, times(size, () => message(ROOM)));
        await until(() => eventCount >= expected);
      }],
    ],
  },
  {
    name: "inbox",
    unit: "unread messages",
    usualSize: 9,
    fill: ({ api }, size) => send(api, times(size, () => message({ user: "bob" }))),
    operations: [
      ["http send", "constant", ({ api }) => api.send(message({ user: "bob" }))],
      ["http getMessages", "constant", ({ api }) => api.getMessages("bob", { limit: 5 })],
      ["http getUser", "constant", ({ api }) => api.getUser("bob")],
      ["ws history of the inbox", "constant", ({ ann }) => ann.history("inbox", { limit: 5 }), ({ api, size }) => send(api, times(size, () => message({ user: "ann" })))],
      ["ws connect, receive and ack", "linear", async ({ node, size }) => received(await node.connect("bob"), size)],
      ["http clearInbox", "linear", ({ api }) => api.clearInbox("bob")],
    ],
  },
  {
    name: "history",
    unit: "messages in a conversation",
    usualSize: 100,
    async fill({ api }, size) {
      await api.updateMembers("r", { add: ["ann", "bob"] });
      await send(api, times(size, (n) => message(ROOM, { from: n % 2 ? "bob" : "ann", id: `m${n}`, mentions: ["ann"] })));
    },
    operations: [
      ["ws history, latest page", "constant", ({ ann }) => ann.history("room:r")],
      ["ws history, around a message", "constant", ({ ann }) => ann.history("room:r", { around: { from: "ann", id: "m50" } })],
      ["ws rooms, with unread counts", "constant", ({ ann }) => ann.rooms()],
      ["ws history since, all pages", "linear", async ({ ann }) => {
        const [{ read }] = (await ann.rooms()).rooms;
        let page = { ...read, more: true };
        while (page.more) page = await ann.history("room:r", { since: { epoch: page.epoch, offset: page.offset }, changes: true });
      }],
      ["live open", "constant", (world) => inChat(world)],
      ["live loadOlder, all pages", "linear", (world) => inChat(world, async (chat) => {
        while (chat.snapshot().hasOlder) {
          const { length } = chat.snapshot().messages;
          chat.loadOlder();
          await shows(chat, ({ messages, hasOlder }) => messages.length > length || !hasOlder);
        }
      })],
      ["live jumpTo and loadNewer", "constant", (world) => inChat(world, async (chat) => {
        assert.ok(await chat.jumpTo({ from: "ann", id: "m0" }));
        chat.loadNewer();
        await shows(chat, ({ isLoadingNewer }) => !isLoadingNewer);
      })],
      ["python get_room_messages, all pages", "linear", ({ node, size }) => node.python("pages", size)],
      ["http getRoom", "constant", ({ api }) => api.getRoom("r", { details: true })],
      ["http getRoomMessages, all pages", "linear", ({ api }) => allPages(async (before) => {
        const { messages, more } = await api.getRoomMessages("r", { before, limit: 50 });
        return { next: more ? at(messages[0]) : undefined };
      })],
      ["http loadMessages, all", "linear", ({ api, size }) => loadMessages(api, "r", { messagesMax: size })],
      ["cli export --room", "linear", ({ node }) => node.cli("export", "--room", "r")],
      ["ws edit", "constant", ({ ann }, call) => ann.edit(ROOM, `m${2 * call}`, TEXT)],
      ["ws react", "constant", ({ ann }, call) => ann.react(ROOM, `m${2 * call}`, "+1")],
      ["ws delete", "constant", ({ ann }, call) => ann.delete(ROOM, `m${2 * call}`)],
      ["ws send", "constant", ({ ann }) => ann.send(ROOM, TEXT)],
      ["http addMember", "constant", ({ api }, call) => api.addMember("r", `u${call}`, { history: false })],
      ["ws read", "once", async ({ ann }) => ann.read("r", (await ann.history("room:r", { limit: 1 })).top)],
      ["live setTyping, send and markRead", "constant", (world) => inChat(world, async (chat) => {
        chat.setTyping(true);
        const id = chat.send(TEXT);
        await shows(chat, ({ messages }) => messages.some((it) => it.id === id && "offset" in it));
        chat.markRead();
      })],
      ["http removeSent", "linear", ({ api }) => api.removeSent("bob")],
      ["http clearRoom", "linear", ({ api }) => api.clearRoom("r")],
    ],
  },
  {
    name: "members",
    unit: "members, who all react to a message",
    usualSize: 100,
    async fill({ api }, size) {
      const all = ["ann", ...users(size - 1)];
      for (let n = 0; n < size; n += 1000) await api.updateMembers("r", { add: all.slice(n, n + 1000) });
      await api.send(message(ROOM, { id: "m" }));
      await send(api, all.map((from) => ({ type: "react", from, to: ROOM, author: "shop", target: "m", name: "+1" })));
    },
    operations: [
      ["ws members, one page", "constant", ({ ann }) => ann.members("r", { limit: 50 })],
      ["http getMembers, all pages", "linear", ({ api }) => allPages((after) => api.getMembers("r", { after, limit: 50 }))],
      ["ws history", "constant", ({ ann }) => ann.history("room:r")],
      ["ws react", "constant", ({ ann }, call) => ann.react(ROOM, "m", "+1", { author: "shop", on: call % 2 === 1 })],
      ["ws send", "constant", ({ ann }) => ann.send(ROOM, TEXT, { mentions: ["u1"] })],
      ["ws rooms", "constant", ({ ann }) => ann.rooms()],
      ["ws prefs", "constant", ({ ann }, call) => ann.prefs("r", { data: { call } })],
      ["http patchPrefs", "constant", ({ api }, call) => api.patchPrefs("r", "u1", { data: { call } })],
      ["http patchRoomData", "constant", ({ api }, call) => api.patchRoomData("r", { call })],
      ["http getRoomData", "constant", ({ api }) => api.getRoomData("r")],
      ["http addMember", "constant", ({ api }, call) => api.addMember("r", `new${call}`)],
      ["http removeMember", "constant", ({ api }, call) => api.removeMember("r", `u${call}`)],
      ["cli room", "constant", ({ node }) => node.cli("room", "r")],
      ["http eraseRoom", "linear", ({ api }) => api.eraseRoom("r")],
    ],
  },
  {
    name: "chats",
    unit: "conversations of one user",
    usualSize: 20,
    fill: addChats,
    operations: [
      ["ws connect", "constant", async ({ node }) => (await node.connect("ann")).close()],
      ["ws rooms, one page", "constant", ({ ann }) => ann.rooms({ limit: 10 })],
      ["ws rooms, only one", "constant", ({ ann }) => ann.rooms({ only: ["c1"] })],
      ["ws rooms, all pages", "linear", ({ ann }) => allPages((after) => ann.rooms({ after, limit: 20 }))],
      ["http getUserRooms, all pages", "linear", ({ api }) => allPages((after) => api.getUserRooms("ann", { after, limit: 20 }))],
      ["http getUser without details", "constant", ({ api }) => api.getUser("ann", { details: false })],
      ["cli user", "constant", ({ node }) => node.cli("user", "ann")],
      ["cli export --user", "linear", ({ node }) => node.cli("export", "--user", "ann")],
      reconnect("ws reconnect, one chat changed", "once", () => 1),
      reconnect("live reconnect, one chat changed", "once", () => 1),
      ["http eraseUser", "linear", ({ api }) => api.eraseUser("ann")],
    ],
  },
  {
    name: "missed",
    unit: "changed chats, under default limits",
    usualSize: 10,
    flags: TOKENS,
    fill: addChats,
    operations: [
      reconnect("ws reconnect", "linear", (size) => size, budgetRefills),
      reconnect("live reconnect", "linear", (size) => size, budgetRefills),
      ["ws auth, with signToken", "constant", async ({ ann }) => ann.auth(await tokenOf("ann")), budgetRefills],
    ],
  },
  {
    name: "missed passive",
    unit: "the same, in the archive",
    usualSize: 10,
    flags: `${TOKENS} --passivate-after 3s`,
    fill: addChats,
    operations: [
      reconnect("ws reconnect", "linear", (size) => size, (node) => node.passive()),
      reconnect("live reconnect", "linear", (size) => size, (node) => node.passive()),
    ],
  },
  {
    name: "sessions",
    unit: "clients in a room",
    usualSize: 10,
    async fill(node, size) {
      crowd = [];
      for (const user of users(size)) crowd.push(await node.connect(user));
      await Promise.all(crowd.map((client) => client.join("r")));
    },
    operations: [
      ["ws connect", "constant", async ({ node }) => (await node.connect("bob")).close()],
      ["ws join and leave, announced", "linear", ({ ann }) => ann.join("r").then(() => ann.leave("r"))],
      ["ws send, 10 to all", "linear", ({ ann }) => Promise.all([...crowd.map((client) => received(client, 10)), ...times(10, () => ann.send(ROOM, TEXT))])],
      ["http send to everyone", "linear", ({ api }) => Promise.all([...crowd.map((client) => received(client, 1)), api.send(message("everyone"))])],
      ["ws presence of the room", "linear", ({ ann }) => ann.presence(ROOM)],
      ["ws subscribe to the room", "linear", ({ ann }) => ann.subscribe(ROOM).then(() => ann.unsubscribe(ROOM))],
      ["ws presence of ten members", "constant", ({ ann }) => ann.presence({ room: "team", members: true }), ({ api }) => api.updateMembers("team", { add: ["ann", ...users(9)] })],
      ["http getRoom, one page", "constant", ({ api }) => api.getRoom("r", { limit: 5 })],
      ["http getUser", "constant", ({ api }) => api.getUser("u1")],
      ["http tail", "constant", async ({ api }) => {
        const stop = new AbortController();
        const events = await api.tail({ user: "bob", signal: stop.signal });
        await Promise.all([events[Symbol.asyncIterator]().next(), api.send(message({ user: "bob" }))]);
        stop.abort();
      }],
      ["http metrics", "constant", ({ api }) => api.metrics()],
      ["http disconnect", "constant", ({ api }, call) => api.disconnect(`gone${call}`), ({ node }) => Promise.all(times(21, (n) => node.connect(`gone${n}`)))],
    ],
  },
  {
    name: "cluster",
    unit: "other people's conversations",
    usualSize: 100,
    async fill({ api }, size) {
      for (let n = 0; n < size; n += 50) await Promise.all(times(50, (more) => api.addMember(`c${n + more}`, `u${n + more}`)));
      await send(api, times(3 * size, (n) => message({ room: `c${n % size}` }, { from: `u${n % size}` })));
      await api.addMember("r", "ann");
      await send(api, times(10, () => message(ROOM)));
    },
    operations: [
      ["ws history of a short chat", "constant", ({ ann }) => ann.history("room:r")],
      ["live open", "constant", (world) => inChat(world)],
      ["http send", "constant", ({ api }) => api.send(message(ROOM))],
      ["http getUser", "constant", ({ api }) => api.getUser("ann")],
      ["http cluster, getStats, getConfig", "constant", ({ api }) => Promise.all([api.cluster(), api.getStats(), api.getConfig()])],
      ["http metrics, healthz, readyz", "constant", ({ api }) => Promise.all([api.metrics(), api.healthz(), api.readyz()])],
      ["http setLogFilter", "once", ({ api }) => api.setLogFilter({ filter: "error" })],
      ["http listRooms, busiest", "linear", ({ api }) => api.listRooms()],
      ["http listRooms by name, all pages", "linear", ({ api }) => allPages((after) => api.listRooms({ order: "name", after, limit: 50 }))],
      removal("clearRoom", (api, room) => api.clearRoom(room)),
      removal("eraseRoom", (api, room) => api.eraseRoom(room)),
      removal("removeSent", (api, user) => api.removeSent(user)),
      removal("eraseUser", (api, user) => api.eraseUser(user)),
      ["http compact", "linear", ({ api }) => api.compact()],
      ["cli status, config, archive", "once", ({ node }) => Promise.all(["status", "config", "archive"].map((command) => node.cli(command)))],
      ["cli send", "once", ({ node }) => node.cli("send", "--from", "ann", "--to", "bob", TEXT, "--node", node.url)],
      ["cli rooms", "linear", ({ node }) => node.cli("rooms")],
      ["cli export --user", "once", ({ node }) => node.cli("export", "--user", "ann")],
      ["cli export", "linear", ({ node }) => node.cli("export")],
      ["cli backup", "linear", ({ node }) => node.cli("backup", "--to", join(node.directory, "backup"))],
    ],
  },
  {
    name: "load",
    unit: "conversations in a file",
    usualSize: 100,
    operations: [
      ["cli restore", "linear", ({ node }) => node.cli("restore", "--from", join(node.directory, "backup")).then(() => node.archived()), async ({ node, size }) => {
        await using source = await Node.start();
        await source.cli("import", source.lines(chatLines("c", size)));
        await source.cli("backup", "--to", join(node.directory, "backup"));
      }],
      ["cli import", "linear", ({ node }) => node.cli("import", join(node.directory, "lines")), async ({ node, size }) => node.lines(chatLines("i", size))],
    ],
  },
];

function chatLines(prefix: string, count: number): object[] {
  return times(count, (n) => [member(prefix + n, `u${n}`), ...times(3, (id) => line(prefix + n, `u${n}`, id))]).flat();
}
