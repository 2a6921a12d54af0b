// Tests the client against a healthy three-node cluster.

import assert from "node:assert/strict";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";

import { connect, RingpostError } from "../src/index.js";
import { backendOf } from "./support/backend.js";
import { bodies, listen, numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { Proxy } from "./support/proxy.js";
import { until, within } from "./support/wait.js";

const noFetch = () => Promise.reject(new TypeError("no such thing"));

describe("in a cluster", { skip: withoutCluster }, () => {
  /** @type {Cluster} */
  let cluster;
  const clients = [];
  let users = 0;
  /** Calls of `hold` that await a response, in order of arrival. */
  const held = [];
  /** A backend that handles other calls by doubling numbers and rejecting anything else. */
  const backend = createServer(async (request, response) => {
    const { method, body, session } = JSON.parse((await request.toArray()).join(""));
    const respond = (answer) => response.end(JSON.stringify(answer));
    if (method === "hold") held.push({ session, respond });
    else respond(typeof body === "number" ? { result: 2 * body } : { error: "no number" });
  });
  let directory = "";

  before(async () => {
    await new Promise((resolve) => backend.listen(0, "127.0.0.1", resolve));
    directory = await mkdtemp(join(tmpdir(), "ringpost-client-"));
    const secret = join(directory, "secret");
    await writeFile(secret, "whsec_SecretOfTheTestedBackend");
    const flags = ["--max-sessions-per-user", "3", "--clients-may-broadcast", "--webhook-secret-file", secret];
    flags.push("--access-url", `http://127.0.0.1:${backend.address().port}/`);
    // The long suspicion timeout keeps a slow node from being declared dead on a busy machine.
    cluster = await Cluster.start(3, [...flags, "--suspicion-timeout", "20s"]);
  });
  after(async () => {
    await Promise.all(clients.map((client) => client.close()));
    await cluster?.stop();
    backend.close();
    await rm(directory, { recursive: true, force: true });
  });

  const newUser = (name) => `${name}-${(users += 1)}`;

  /**
   * Waits until the inbox is empty. The node may process the last ack after the client has closed.
   */
  async function allAcked(user) {
    await until("all messages are acked", async () => {
      const { owner, inbox } = await cluster.nodes[0].admin(`/v1/users/${user}`);
      return owner && !inbox?.waiting;
    });
  }

  async function connected(options) {
    const client = listen({ url: cluster.nodes[0].url, ...options });
    clients.push(client);
    await within("a welcome", client.ready);
    return client;
  }

  it("/locate leads to the owner before the first connection", async () => {
    for (const owner of cluster.nodes) {
      const user = await cluster.userOf(owner, newUser("locate"));
      const client = await connected({ user });
      assert.equal(client.node, owner.id);
      assert.equal(client.stats.redirects, 0);
      assert.deepEqual(client.recorded.states, [{ state: "connected", node: owner.id, session: client.session, recovered: undefined }]);
    }
  });

  it("without /locate, a redirect message leads to the owner", async () => {
    const [first, , third] = cluster.nodes;
    const user = await cluster.userOf(third, newUser("frame"));
    const client = await connected({ url: first.url, user, fetch: noFetch });
    assert.equal(client.node, third.id);
    assert.deepEqual(client.recorded.events, [["redirect", { to: new URL(third.url).host, reason: "not_owner" }]]);
  });

  it("a client that does not follow redirects stays on the first node", async () => {
    const [first, second] = cluster.nodes;
    const user = await cluster.userOf(second, newUser("guest"));
    const client = await connected({ url: first.url, user, followRedirects: false });
    assert.equal(client.node, first.id);
    assert.equal((await client.send({ user }, "to myself")).status, "accepted");
    await until("the message arrives", () => bodies(client).includes("to myself"));
  });

  it("the client skips an unreachable node", async () => {
    const deadNode = await Proxy.start();
    const { url } = deadNode;
    await deadNode.stop();
    const client = await connected({ url: [url, cluster.nodes[1].url], user: newUser("second") });
    assert.equal(client.state, "connected");
  });

  it("messages are accepted and arrive once, in order", async () => {
    const [alice, bob] = [newUser("alice"), newUser("bob")];
    const to = await connected({ user: bob });
    const from = await connected({ user: alice, url: cluster.nodes[2].url });
    const receipts = await Promise.all(numbers(300).map((number) => from.send({ user: bob }, { number })));
    for (const { status, replicas } of receipts) assert.deepEqual([status, replicas], ["accepted", 2]);
    await until("all arrive", () => to.recorded.messages.length >= 300);
    assert.deepEqual(bodies(to), numbers(300).map((number) => ({ number })));
    assert.equal(to.recorded.messages[0].from, alice);
    const again = await from.send({ user: bob }, { number: 0 }, { id: receipts[0].id });
    assert.equal(again.duplicate, true);
  });

  it("every JSON value can be a body", async () => {
    const user = newUser("bodies");
    const client = await connected({ user });
    const sent = [null, false, 0, 1.5, "", "ü \u2028 😀", [], {}, { a: [{ b: null }] }];
    for (const body of sent) await client.send({ user }, body);
    await until("all arrive", () => bodies(client).length === sent.length);
    assert.deepEqual(bodies(client), sent);
    await assert.rejects(client.send({ user }, undefined), { code: "bad_request" });
    await assert.rejects(client.send({ user }, 1n), { code: "bad_request" });
  });

  it("errors set `code`, `retry` and `definite` correctly", async () => {
    const client = await connected({ user: newUser("fails") });
    const offline = await client.send({ user: newUser("absent") }, 1, { qos: 0 }).catch((error) => error);
    assert.ok(offline instanceof RingpostError);
    assert.deepEqual([offline.code, offline.retry, offline.definite], ["offline", true, true]);
    await assert.rejects(client.send({ user: "x" }, "y".repeat(70_000)), { code: "too_large" });
    await assert.rejects(client.send({ user: "" }, 1), { code: "bad_request" });
    await assert.rejects(client.send({ user: "x" }, 1, { id: "i".repeat(65) }), { code: "bad_request" });
    // @ts-expect-error Untyped code might pass a numeric ID from a database.
    await assert.rejects(client.send({ user: "x" }, 1, { id: 5 }), { code: "bad_request" });
    // @ts-expect-error QoS 2 exists in MQTT, but not in Ringpost.
    await assert.rejects(client.send({ user: "x" }, 1, { qos: 2 }), { code: "bad_request" });
    assert.equal(client.state, "connected");
  });

  it("the sender is notified when the message is delivered", async () => {
    const [alice, bob] = [newUser("alice"), newUser("bob")];
    const from = await connected({ user: alice });
    const { id } = await from.send({ user: bob }, "hello", { notify: true });
    assert.deepEqual(from.recorded.events.filter(([name]) => name === "delivered"), []);
    await connected({ user: bob });
    await until("the notice", () => from.recorded.events.some(([name]) => name === "delivered"));
    assert.deepEqual(from.recorded.events.at(-1), ["delivered", { id, user: bob }]);
  });

  it("consumed messages are acked, and unacked ones are redelivered", async () => {
    const user = newUser("acks");
    const sender = await connected({ user: newUser("sender") });
    const first = await connected({ user });
    await sender.send({ user }, "one");
    await until("one", () => bodies(first).includes("one"));
    await first.close();
    await allAcked(user);
    const manual = await connected({ user, autoAck: false });
    await sender.send({ user }, "two");
    await until("two", () => bodies(manual).includes("two"));
    assert.deepEqual(bodies(manual), ["two"]);
    await manual.close();
    const third = await connected({ user, autoAck: false });
    await until("two again", () => bodies(third).length > 0);
    assert.deepEqual(bodies(third), ["two"]);
    third.ack(third.recorded.messages[0]);
    await third.close();
    await allAcked(user);
    await sender.send({ user }, "three");
    const last = await connected({ user });
    await until("three", () => bodies(last).length > 0);
    assert.deepEqual(bodies(last), ["three"]);
  });

  it("a restarted application resumes from its stored position", async () => {
    const user = newUser("resume");
    const sender = await connected({ user: newUser("sender") });
    const first = await connected({ user });
    for (const body of ["a", "b", "c"]) await sender.send({ user }, body);
    await until("all messages arrive", () => bodies(first).length === 3);
    const { epoch, offset } = first.recorded.messages[0];
    assert.deepEqual(first.position, { epoch, offset: first.recorded.messages[2].offset });
    await first.close();
    const again = await connected({ user, resume: { epoch, offset } });
    assert.equal(again.recorded.states[0].recovered, true);
    await until("the remaining messages arrive", () => bodies(again).length === 2);
    assert.deepEqual(bodies(again), ["b", "c"]);
    const lost = await connected({ user, resume: { epoch: "unheard-of", offset: 7 } });
    assert.equal(lost.recorded.states[0].recovered, false);
    assert.deepEqual(lost.recorded.events[0], ["gap", { stream: "inbox" }]);
  });

  it("room members receive its messages and its join and leave events", async () => {
    const room = newUser("room");
    const [alice, bob] = [await connected({ user: newUser("alice") }), await connected({ user: newUser("bob") })];
    const [a, b] = [alice, bob];
    await alice.join(room);
    await alice.send({ room }, "alone");
    await bob.join(room);
    await until("alice learns that bob has joined", () => alice.recorded.events.some(([name]) => name === "joined"));
    await bob.send({ room }, "hello");
    await bob.send({ room }, "not to me", { echo: false });
    // Wait first, because a QoS 0 message could overtake the stored ones.
    await until("alice gets the stored messages", () => bodies(a, `room:${room}`).length === 3);
    await bob.send({ room }, "fleeting", { qos: 0 });
    await until("alice gets all messages", () => bodies(a, `room:${room}`).length === 4);
    assert.deepEqual(bodies(a, `room:${room}`), ["alone", "hello", "not to me", "fleeting"]);
    // Bob may also receive "alone". It was accepted just before he joined, so his starting position
    // may precede it.
    const receivedByBob = () => bodies(b, `room:${room}`).filter((body) => body !== "alone").sort();
    await until("bob gets the messages", () => receivedByBob().length === 2);
    assert.deepEqual(receivedByBob(), ["fleeting", "hello"]);
    const page = await alice.presence({ room });
    assert.equal(page.count, 2);
    await bob.leave(room);
    await until("alice learns that bob has left", () => alice.recorded.events.some(([name]) => name === "left"));
    await alice.send({ room }, "without bob");
    await until("alice gets the message", () => bodies(a, `room:${room}`).includes("without bob"));
    assert.ok(!bodies(b, `room:${room}`).includes("without bob"));
  });

  it("joining with `since` replays all later messages", async () => {
    const room = newUser("history");
    const sender = await connected({ user: newUser("sender") });
    for (const number of numbers(5)) await sender.send({ room }, number);
    const late = await connected({ user: newUser("late") });
    const joined = await late.join(room, { since: { epoch: "0", offset: 0 } });
    assert.equal(joined.recovered, true);
    await until("all messages arrive", () => bodies(late, `room:${room}`).length === 5);
    assert.deepEqual(bodies(late, `room:${room}`), numbers(5));
    const { epoch, offset } = late.recorded.messages[2];
    await late.join(room, { since: { epoch, offset } });
    await until("the last two messages arrive again", () => bodies(late, `room:${room}`).length === 7);
    assert.deepEqual(bodies(late, `room:${room}`), [...numbers(5), 3, 4]);
    assert.equal(late.roomPosition(room)?.offset, 5);
    const page = await late.history(`room:${room}`, { limit: 2, before: { epoch, offset } });
    assert.deepEqual([page.messages.map(({ body }) => body), page.more], [[0, 1], false]);
  });

  it("the backend can return a result for a call or reject it", async () => {
    const client = await connected({ user: newUser("calls") });
    assert.equal(await client.call("double", 4), 8);
    await assert.rejects(client.call("double"), { code: "not_allowed", message: "no number", definite: true });
  });

  it("a pending call blocks nothing, and fails with the backend's code even if that is a built-in one", async () => {
    const client = await connected({ user: newUser("calls") });
    for (const code of ["out_of_stock", "rate_limited", "unreachable", "closed"]) {
      const call = client.call("hold");
      const { respond } = await until("the call arrives", () => held.shift());
      await within("other requests", Promise.all([client.call("double", 1), client.send({ room: "calls" }, code)]));
      respond({ error: { code, message: "no" } });
      await assert.rejects(call, { code, message: "no", retry: false, retryAfterMs: undefined });
    }
    assert.deepEqual([held, client.stats.reconnects], [[], 0]);
  });

  it("a backend's message with `echo: false` skips only the session that called", async () => {
    const [user, room] = [newUser("echo"), newUser("echo")];
    const [caller, other] = [await connected({ user }), await connected({ user })];
    await Promise.all([caller.join(room), other.join(room)]);
    const call = caller.call("hold");
    const { session, respond } = await until("the call arrives", () => held.shift());
    assert.equal(session, caller.session);
    const message = { from: "shop", to: { room }, session };
    await backendOf(cluster.nodes).send([{ ...message, body: 1, echo: false }, { ...message, body: 2 }]);
    respond({ result: null });
    await call;
    const received = () => [caller, other].map((client) => bodies(client, `room:${room}`));
    await until("the second message arrives", () => received().every((list) => list.includes(2)));
    assert.deepEqual(received(), [[2], [1, 2]]);
  });

  it("a message to everyone reaches all connected clients", async () => {
    const [a, b] = [await connected({ user: newUser("a") }), await connected({ user: newUser("b") })];
    const body = newUser("news");
    assert.equal((await a.send("everyone", body)).status, "sent");
    await until("both get the message", () => [a, b].every((client) => bodies(client, "everyone").includes(body)));
  });

  it("presence can be requested once or subscribed to", async () => {
    const [bob, room] = [newUser("bob"), newUser("room")];
    const watcher = await connected({ user: newUser("watcher") });
    assert.deepEqual(await watcher.subscribe([bob]), { [bob]: false });
    assert.equal((await watcher.subscribe({ room })).count, 0);
    const changes = () => watcher.recorded.events.filter(([name]) => name === "presence_change").map(([, change]) => change);
    const client = await connected({ user: bob });
    await until("bob is online", () => changes().some(({ user, online }) => user === bob && online));
    await client.join(room);
    await until("bob is in the room", () => changes().some((change) => change.room === room && change.count === 1));
    assert.deepEqual(await watcher.presence([bob, "nobody"]), { [bob]: true, nobody: false });
    await watcher.unsubscribe({ room });
    await client.close();
    await until("bob is offline", () => changes().some(({ user, online }) => user === bob && !online));
    assert.equal(changes().filter((change) => change.room === room).length, 1);
  });

  it("a permanent rejection closes the client with the reason", async () => {
    const user = newUser("many");
    for (const _ of numbers(3)) await connected({ user });
    const fourth = listen({ url: cluster.nodes[0].url, user });
    const limit = await within("the client closes", fourth.ready.then(() => undefined, (error) => error));
    assert.deepEqual([limit?.code, limit?.closeCode], ["session_limit", 4509]);
    assert.equal(fourth.state, "closed");
    const invalid = listen({ url: cluster.nodes[0].url, user: "a\u0007" });
    await within("the client closes", assert.rejects(invalid.ready, { code: "bad_request" }));
    class Foreign extends WebSocket {
      constructor(url, protocols) {
        super(url, protocols, { origin: "https://elsewhere.example" });
      }
    }
    const page = listen({ url: cluster.nodes[0].url, user: newUser("page"), WebSocket: Foreign, fetch: noFetch });
    await within("the client closes", assert.rejects(page.ready, { code: "not_allowed", closeCode: 4503 }));
    await assert.rejects(page.send({ user }, 1), { code: "not_allowed", definite: true });
  });

  it("the backend can permanently disconnect a client", async () => {
    const user = newUser("expelled");
    const client = await connected({ user });
    const outcome = new Promise((resolve) => client.on("closed", resolve));
    await cluster.nodes[0].admin(`/v1/users/${user}/sessions`, { method: "DELETE" });
    const { error } = await within("the client closes", outcome);
    assert.deepEqual([error.code, error.closeCode], ["disconnected", 4510]);
  });

  it("a second message iterator resumes where the first one stopped", async () => {
    const user = newUser("iterates");
    const other = await connected({ user: newUser("other") });
    const quiet = connect({ url: cluster.nodes[1].url, user, WebSocket });
    clients.push(quiet);
    await within("a welcome", quiet.ready);
    for (const number of numbers(6)) await other.send({ user }, number);
    const received = [];
    for await (const { body } of quiet) {
      received.push(body);
      if (body === 2) break;
    }
    for await (const { body } of quiet.messages()) {
      received.push(body);
      if (body === 5) break;
    }
    assert.deepEqual(received, numbers(6));
  });
});
