// What an open page shows when it and the room have different parts of the chat.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { assistant } from "./support/assistant.js";
import { backendOf } from "./support/backend.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { Proxy } from "./support/proxy.js";
import { until } from "./support/wait.js";
import { originOf } from "ringpost/ai";

/** Asks a question, and waits until the page has merged the response from the room. */
async function converse(page, question, answer) {
  (await page.ask(question)).say(answer).end();
  await page.has([answer, "ready", true], () => {
    const origin = originOf(page.chat.messages.at(-1));
    return [page.texts().at(-1), page.chat.status, Boolean(origin && !origin.state)];
  });
}

describe("an open page", { skip: withoutCluster }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(1)));
  after(() => cluster?.stop());

  /** Opens a page that reaches the node through a proxy. */
  async function openProxied(t) {
    const proxy = await Proxy.start();
    t.after(() => proxy.stop());
    const node = await Cluster.start(1, [], [proxy]);
    const proxied = await assistant(t, node);
    t.after(() => node.stop());
    return { app: proxied, page: await proxied.open({ url: proxy.url }), proxy };
  }

  test("keeps its messages, and the response in progress, if the room is lost", async (t) => {
    const { app, page, proxy } = await openProxied(t);
    await converse(page, "One", "a");
    const call = (await page.ask("Two")).say("b");
    await page.shows("streaming", "One", "a", "Two", "b");

    // To the page, this is a restart of a node without a disk.
    const empty = await Cluster.start(1, [], [proxy]);
    t.after(() => empty.stop());
    proxy.cut();
    await page.has("absent", () => page.conversation.status);
    call.say("c").end();
    await page.shows("ready", "One", "a", "Two", "bc");

    const backend = backendOf(empty.nodes);
    await backend.addMember(app.room, "alice");
    await backend.send({ from: "sam", to: { room: app.room }, body: "Back" });
    await page.shows("ready", "One", "a", "Two", "bc", "Back");
  });

  test("removes a deleted message, and all turns of an erased room", async (t) => {
    const app = await assistant(t, cluster);
    const own = { id: "own", role: "assistant", parts: [{ type: "text", text: "Welcome" }] };
    const page = await app.open({ messages: [own] });
    await converse(page, "One", "a");
    await converse(page, "Two", "b");
    const [{ id: target }] = await app.stored();
    await app.send("alice", undefined, { type: "delete", target });
    await page.shows("ready", "Welcome", "a", "Two", "b");
    await app.backend.eraseRoom(app.room);
    await app.backend.addMember(app.room, "alice");
    await page.shows("ready", "Welcome");
  });

  /** Opens a page that loses its frames after `link.hold()`, except the one that removes its user. */
  async function openLagging(t) {
    const app = await assistant(t, cluster);
    const link = { hold: () => (link.held = []) };
    class Lagging extends WebSocket {
      emit(type, ...args) {
        link.socket = this;
        const queue = type === "message" && (link.held ?? link.delays?.(String(args[0])));
        return queue ? queue.push(args) : super.emit(type, ...args);
      }
    }
    link.takeRemoval = async () => {
      await app.backend.removeMember(app.room, "alice");
      const isRemoval = ([data]) => String(data).includes('"type":"member"');
      const removal = await until("the removal arrives", () => link.held.find(isRemoval));
      link.held = undefined;
      return () => link.socket.emit("message", ...removal);
    };
    return { app, link, page: await app.open({ WebSocket: Lagging }) };
  }

  test("removes a removed user's turns that have arrived only over HTTP", async (t) => {
    const { link, page } = await openLagging(t);
    await converse(page, "One", "a");
    link.hold();
    const call = (await page.ask("Two")).say("b");
    await page.shows("streaming", "One", "a", "Two", "b");
    (await link.takeRemoval())();
    await page.shows("ready");
    call.end();
  });

  test("removes a removed user's turns if the room list has learned of it first", async (t) => {
    const { link, page } = await openLagging(t);
    await converse(page, "One", "a");
    await converse(page, "Two", "b");
    await converse(page, "Three", "c");
    link.hold();
    const deliver = await link.takeRemoval();
    link.socket.terminate();
    await page.has("absent", () => page.conversation.status);
    deliver();
    await page.shows("ready");
  });

  test("removes a removed user's turns if the room list is reloading", async (t) => {
    const { link, page } = await openLagging(t);
    await converse(page, "One", "a");
    link.hold();
    const deliver = await link.takeRemoval();
    const replies = [];
    link.delays = (frame) => frame.includes('"type":"rooms"') && replies;
    link.socket.terminate();
    await until("the list is reloading", () => replies.length > 0);
    deliver();
    // Let the page merge what the room still shows.
    await new Promise(setImmediate);
    link.delays = undefined;
    for (const reply of replies) link.socket.emit("message", ...reply);
    await page.shows("ready");
  });

  test("removes an erased user's messages after a reconnect", async (t) => {
    const { app, page, proxy } = await openProxied(t);
    await converse(page, "One", "a");
    await app.send("sam", "Secret");
    await converse(page, "Two", "b");
    await page.shows("ready", "One", "a", "Secret", "Two", "b");
    await app.backend.eraseUser("sam");
    proxy.cut();
    await page.shows("ready", "One", "a", "Two", "b");
  });

  test("keeps what the app does to a response in onFinish", async (t) => {
    const app = await assistant(t, cluster);
    const clean = (message) => ({ ...message, parts: [{ type: "text", text: "Clean" }] });
    const onFinish = () => page.chat.setMessages(([prompt, response]) => [prompt, clean(response)]);
    const page = await app.open({ onFinish });
    (await page.ask("One")).say("a").end();
    await app.ended();
    await app.send("sam", "Hi");
    await page.shows("ready", "One", "Clean", "Hi");
  });

  test("keeps the app's older messages if it loads during a response", async (t) => {
    const app = await assistant(t, cluster);
    const first = await app.open();
    await converse(first, "Card 4111", "a");
    const [prompt, response] = first.chat.messages;
    (await first.ask("Two")).say("b");
    const redacted = { ...prompt, parts: [{ type: "text", text: "Card ****" }] };
    const page = await app.open({ messages: [redacted, response] });
    await page.shows("streaming", "Card ****", "a", "Two", "b");
  });

  test("does not let another member replace or delete one of the app's messages", async (t) => {
    const app = await assistant(t, cluster);
    const own = { id: "own", role: "user", parts: [{ type: "text", text: "Mine" }] };
    const page = await app.open({ messages: [own] });
    const forged = { id: "own", parts: [{ type: "text", text: "Forged" }] };
    const steps = [[forged, { id: "f" }], [forged], [undefined, { type: "delete", target: "f" }]];
    const texts = ["Mine"];
    for (const [body, more] of steps) {
      await app.send("sam", body, more);
      texts.push(`Step ${texts.length}`);
      await app.send("sam", texts.at(-1));
      await page.shows("ready", ...texts);
    }
  });

  test("reports an error if the response that it follows is lost", async (t) => {
    const { app, page, proxy } = await openProxied(t);
    const body = [{ type: "ringpost-answer", askedBy: "sam" }, { type: "start", messageId: "a" }];
    await app.send("assistant", body, { open: true });
    await page.has("streaming", () => page.chat.status.replace("submitted", "streaming"));
    const empty = await Cluster.start(1, [], [proxy]);
    t.after(() => empty.stop());
    proxy.cut();
    await page.has("error", () => page.chat.status);
  });

  async function twoTurns(t) {
    const app = await assistant(t, cluster);
    const first = await app.open();
    await converse(first, "One", "a");
    await converse(first, "Two", "b");
    return { app, first };
  }

  test("keeps the app's version of a message when an older page loads", async (t) => {
    const { app, first } = await twoTurns(t);
    const [prompt, ...rest] = first.chat.messages;
    const redacted = { ...prompt, parts: [{ type: "text", text: "Redacted" }] };
    const page = await app.open({ pageSize: 2, messages: [redacted, ...rest] });
    page.conversation.loadOlder();
    await page.has("alice", () => originOf(page.chat.messages[0])?.from);
    assert.deepEqual(page.texts(), ["Redacted", "a", "Two", "b"]);
  });

  test("does not get replaced turns back if the route keeps only the last message", async (t) => {
    const app = await assistant(t, cluster);
    const message = (id, role, text) => ({ id, role, parts: [{ type: "text", text }] });
    const bodyOf = ({ messages }) => ({ message: messages.at(-1) });
    const open = (messages) => app.open({ messages, bodyOf });
    const saved = [message("q", "user", "Paris"), message("a", "assistant", "a")];
    const [page, other] = [await open(saved), await open(saved)];
    await converse(page, "Hotels", "b");
    await other.shows("ready", "Paris", "a", "Hotels", "b");
    page.chat.setMessages([message("q", "user", "Rome")]);
    page.chat.regenerate();
    (await app.nextCall()).say("c").end();
    await page.shows("ready", "Rome", "c");
    const reloaded = await open(structuredClone(page.chat.messages));
    await converse(reloaded, "Trains", "d");
    await converse(page, "Cars", "e");
    for (const device of [page, other, reloaded]) {
      await device.shows("ready", "Rome", "c", "Trains", "d", "Cars", "e");
    }
  });

  test("shows one response if it loses the HTTP response before the ID arrives", async (t) => {
    const app = await assistant(t, cluster);
    const chunks = [{ type: "data-title", data: 1 }, { type: "start", messageId: "a" }];
    app.options.answer = () => ReadableStream.from(chunks);
    const { post } = app;
    app.post = async (...values) => {
      const events = (await (await post(...values)).text()).split(/(?<=\n\n)/);
      async function* body() {
        yield new TextEncoder().encode(events.slice(0, 2).join(""));
        await page.has(2, () => page.chat.messages.length);
        throw new TypeError("network error");
      }
      return new Response(ReadableStream.from(body()));
    };
    const page = await app.open();
    await page.chat.sendMessage({ text: "One" });
    await page.has(["a"], () => page.chat.messages.slice(1).map(({ id }) => id));
  });

  test("shows all turns of an older page", async (t) => {
    const { app } = await twoTurns(t);
    const page = await app.open({ pageSize: 2 });
    await page.shows("ready", "Two", "b");
    page.conversation.loadOlder();
    await page.shows("ready", "One", "a", "Two", "b");
  });

  test("keeps unloaded history if its oldest prompt is edited under a new ID", async (t) => {
    const { app, first } = await twoTurns(t);
    const page = await app.open({ pageSize: 2 });
    await page.shows("ready", "Two", "b");
    for (const text of ["Dos", "Due"]) {
      page.chat.setMessages([]);
      await page.shows("ready");
      await converse(page, text, "c");
      assert.deepEqual(app.calls.at(-1).lines, ["user: One", "assistant: a", `user: ${text}`]);
      await first.shows("ready", "One", "a", text, "c");
    }
  });
});
