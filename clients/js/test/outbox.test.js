// Tests the live lists' outbox against a real node, across disconnects and client replacement.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { createBackend } from "../src/backend/index.js";
import { connect } from "../src/index.js";
import { conversations } from "../src/live/index.js";
import { indexedStorage } from "../src/storage.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { until } from "./support/wait.js";

async function becomes(read, expected) {
  await until("the value", async () => isDeepStrictEqual(await read(), expected)).catch(async () =>
    assert.deepEqual(await read(), expected),
  );
}

describe("the outbox", { skip: withoutCluster }, () => {
  let cluster, backend;
  before(async () => {
    cluster = await Cluster.start(1);
    backend = createBackend({ nodes: `http://${cluster.nodes[0].adminAddress}` });
  });
  after(() => cluster?.stop());

  const stored = async (room) =>
    (await backend.getRoomMessages(room)).messages.map(({ body }) => body);

  /**
   * Opens a live chat. `network.intercept` sees each request first, and returns true to keep it
   * from being written.
   */
  async function open(test, room, { user = room, url = cluster.nodes[0].url } = {}) {
    await backend.addMember(room, user);
    const network = { intercept: () => false, sent: [], reactions: [] };
    class Socket extends WebSocket {
      constructor(...args) {
        network.socket = super(...args);
      }
      send(text) {
        const request = JSON.parse(text);
        if (request.type === "send") network.sent.push(request.body);
        if (request.type === "react") network.reactions.push(request.name);
        if (!network.intercept(request, () => super.send(text))) super.send(text);
      }
    }
    const client = connect({ url, user, WebSocket: Socket, catchUp: false, backoffFirstMs: 50 });
    const list = conversations(client);
    const chat = list.open(room);
    test.after(() => (list.close(), client.close()));
    await until("the chat is live", () => chat.snapshot().status === "live");
    const shown = () => chat.snapshot().messages.map(({ body, state }) => state ?? body);
    return { client, list, chat, network, shown };
  }

  const dropSends = ({ type }) => type === "send";
  const overload = (network, id, retry_after_ms) => {
    const error = { code: "rate_limited", retry: true, retry_after_ms };
    const data = JSON.stringify({ type: "receipt", id, status: "failed", error });
    queueMicrotask(() => network.socket.onmessage({ data }));
    return true;
  };

  it("does not retry a discarded message after a reconnect, while `client.send` still retries", async (test) => {
    const { client, chat, network } = await open(test, "tunnel");
    network.intercept = dropSends;
    const id = chat.send("discarded");
    const plain = client.send({ room: "tunnel" }, "plain");
    chat.send("kept");
    chat.discard(id);
    network.intercept = () => false;
    network.socket.terminate();
    await plain;
    await becomes(() => stored("tunnel"), ["plain", "kept"]);
  });

  it("does not queue a message with an invalid ID or body", async (test) => {
    const { chat, shown } = await open(test, "invalid");
    for (const [body, id] of [["a", ""], ["a", 7], ["a", "i".repeat(65)], [1n, "b"]]) {
      assert.throws(() => chat.send(body, { id }), { code: "bad_request" });
    }
    assert.deepEqual(shown(), []);
  });

  it("shows a response that the client streams with null deltas", async (test) => {
    const { client, shown } = await open(test, "deltas");
    const to = { room: "deltas" };
    await client.send(to, "", { id: "a", open: true });
    await Promise.all([null, "a", undefined, "b"].map((text) => client.append(to, "a", text)));
    await client.append(to, "a", null, { done: true });
    await becomes(shown, ["ab"]);
  });

  it("deletes a discarded message whose receipt was lost", async (test) => {
    const { chat, network, shown } = await open(test, "receipt");
    network.socket.onmessage = () => {};
    const id = chat.send("oops");
    await becomes(() => stored("receipt"), ["oops"]);
    network.intercept = () => true;
    chat.discard(id);
    network.intercept = () => false;
    network.socket.terminate();
    await becomes(async () => [shown(), await stored("receipt")], [["deleted"], [null]]);
  });

  it("deletes a discarded message that arrives late", async (test) => {
    const { client, chat, network } = await open(test, "late");
    let deliver;
    network.intercept = (request, write) => dropSends(request) && (deliver = write);
    const notFound = client.events("frame");
    chat.discard(chat.send("oops"));
    for await (const { error } of notFound) if (error?.code === "not_found") break;
    deliver();
    await becomes(() => stored("late"), [null]);
  });

  it("preserves order under overload and skips messages discarded during the backoff", async (test) => {
    const { client, chat, network } = await open(test, "overload");
    let rejections = 2;
    network.intercept = (request) => dropSends(request) && rejections-- > 0 && overload(network, request.id, 300);
    const frames = client.events("frame");
    const ids = ["a", "b", "c", "d"].map((body) => chat.send(body));
    for await (const { error } of frames) if (error) break;
    for (const id of ids.slice(0, 2)) chat.discard(id);
    await becomes(() => stored("overload"), ["c", "d"]);
    assert.deepEqual(network.sent, ["a", "c", "c", "d"]);
  });

  it("is handed over from a closed client only to the same user's next client", async (test) => {
    const first = await open(test, "ended");
    first.network.intercept = dropSends;
    const [, second] = ["one", "discarded"].map((body) => first.chat.send(body));
    await cluster.nodes[0].admin("/v1/users/ended/sessions", { method: "DELETE" });
    await becomes(first.shown, ["failed", "failed"]);
    first.chat.discard(second);
    first.chat.send("two");
    const other = await open(test, "ended", { user: "other" });
    const elsewhere = await open(test, "ended", { url: `${cluster.nodes[0].url}/` });
    assert.deepEqual([other.shown(), elsewhere.shown(), await stored("ended")], [[], [], []]);
    const next = await open(test, "ended");
    await becomes(next.shown, ["one", "two"]);
  });

  it("keeps a message that is sent while the client is closing", async (test) => {
    const first = await open(test, "closing");
    // This pending request keeps the client open until its reply arrives.
    first.client.rooms();
    const closed = first.client.close();
    first.chat.send("last words");
    await closed;
    await becomes((await open(test, "closing")).shown, ["last words"]);
  });

  it("rolls back a reaction that is past the deduplication window, even in the next client", async (test) => {
    const first = await open(test, "window");
    const message = { from: "window", id: first.chat.send("hi") };
    await becomes(first.shown, ["hi"]);
    const names = async () =>
      Object.keys((await backend.getRoomMessages("window")).messages[0].reactions ?? {});
    // The receipt is lost, and the second reaction waits for it.
    first.network.socket.onmessage = () => {};
    for (const name of ["sent", "unsent"]) first.chat.react(message, name);
    await becomes(names, ["sent"]);
    first.list.close();
    const now = Date.now;
    test.mock.method(Date, "now", () => now() + 600_000);
    const next = await open(test, "window");
    await becomes(async () => (await names()).sort(), ["sent", "unsent"]);
    assert.deepEqual(next.network.reactions, ["unsent"]);
  });

  it("is cleared on logout, even without IndexedDB", async (test) => {
    const pages = [await open(test, "logout"), await open(test, "logout", { user: "stays" })];
    for (const { client, list, chat, network } of pages) {
      network.intercept = dropSends;
      chat.send(`from ${client.user}`);
      list.close();
    }
    await indexedStorage({ user: "logout" }).clear();
    (await open(test, "logout")).chat.send("back");
    await becomes(() => stored("logout"), ["back"]);
    await open(test, "logout", { user: "stays" });
    await becomes(() => stored("logout"), ["back", "from stays"]);
  });

  it("`retry: false` makes one attempt, and never waits for a connection", async (test) => {
    const { client, network } = await open(test, "once");
    network.intercept = dropSends;
    const send = () => client.send({ room: "once" }, "hi", { retry: false });
    const lost = send();
    network.socket.terminate();
    await assert.rejects(lost, { code: "unknown", retry: true, definite: false });
    await assert.rejects(send(), { code: "broken", retry: true, definite: true });
  });
});
