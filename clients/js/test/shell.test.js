// Tests the client's I/O layer using fake sockets, `/locate` responses and tokens.

import assert from "node:assert/strict";
import { afterEach, describe, it } from "node:test";

import { connect } from "../src/index.js";
import { fakePlatform } from "./support/fakes.js";
import { until, within } from "./support/wait.js";

const clients = [];

afterEach(async () => {
  for (const client of clients.splice(0)) await client.close();
});

/** Opens a client on a fake platform. */
async function openClient(options, locate = {}) {
  const platform = fakePlatform();
  Object.assign(platform.locate, locate);
  const { WebSocket, fetch, sockets } = platform;
  const client = connect({ url: "ws://n1:1", WebSocket, fetch, backoffFirstMs: 20, closeTimeoutMs: 0, ...options });
  clients.push(client);
  const errors = [];
  const states = [];
  client.on("error", (error) => errors.push(error));
  client.on("state", (state) => states.push(state));
  const socket = (count = 1) => until(`socket ${count}`, () => sockets[count - 1]);
  return { ...platform, client, socket, errors, states };
}

const welcome = { type: "welcome", user: "alice", session: "s", node: "n2", heartbeat_ms: 25_000 };
const UNAUTHORIZED = { status: 401, headers: { "ringpost-close-code": "4501" } };

describe("tokens", () => {
  it("are sent to /locate in a header, and the returned ticket is used to connect", async () => {
    const { client, fetches, socket } = await openClient({ token: "secret" });
    const { url, protocols } = await socket();
    assert.deepEqual(fetches, [{ url: "http://n1:1/locate", headers: { authorization: "Bearer secret" } }]);
    assert.equal(url, "ws://n2:2/ws?hop=1&ticket=t");
    assert.deepEqual(protocols, ["ringpost.v1.json"]);
    assert.equal(client.state, "connecting");
  });

  it("are sent as a subprotocol without /locate, but never to a redirect target", async () => {
    const { socket } = await openClient({ token: () => "secret" }, { status: 0 });
    const first = await socket();
    assert.equal(first.url, "ws://n1:1/ws?redirect=frame");
    assert.deepEqual(first.protocols, ["ringpost.v1.json", "ringpost.bearer.secret"]);
    first.receive({ type: "redirect", url: "ws://n3:3/ws?hop=1&ticket=u", reason: "not_owner" });
    const second = await socket(2);
    assert.deepEqual([second.url, second.protocols], ["ws://n3:3/ws?hop=1&ticket=u", ["ringpost.v1.json"]]);
    assert.equal(first.closedWith, 1000);
  });

  it("are requested from the token function for each connection", async () => {
    const reasons = [];
    const token = async ({ reason }) => `t${reasons.push(reason)}`;
    const { client, fetches, socket } = await openClient({ token });
    (await socket()).receive(welcome);
    await within("a welcome", client.ready);
    (await socket()).end(1006);
    await socket(2);
    assert.deepEqual(reasons, ["connect", "connect"]);
    assert.deepEqual(fetches.map(({ headers }) => headers.authorization), ["Bearer t1", "Bearer t2"]);
  });

  it("are replaced on the open connection before they expire", async () => {
    const reasons = [];
    const { client, socket } = await openClient({ token: ({ reason }) => `${reason}${reasons.push(reason)}` });
    const first = await socket();
    first.receive(welcome);
    const expiring = [];
    client.on("token_expiring", (detail) => expiring.push(detail));
    first.receive({ type: "token_expiring", in_ms: 60_000 });
    const auth = await until("the new token", () => first.sent.find(({ type }) => type === "auth"));
    assert.equal(auth.token, "expiring2");
    assert.deepEqual(expiring, [{ inMs: 60_000 }]);
    first.receive({ type: "receipt", id: auth.id, status: "accepted" });
  });

  it("are requested again if the function fails, and the error is reported", async () => {
    let fails = true;
    const token = () => {
      if (fails) throw new Error("no session");
      return "secret";
    };
    const { client, socket, states, errors } = await openClient({ token });
    await until("the reason", () => states.some(({ error }) => error?.code === "no_token"));
    fails = false;
    const first = await socket();
    first.receive(welcome);
    await within("a welcome", client.ready);
    fails = true;
    first.receive({ type: "token_expiring", in_ms: 60_000 });
    await until("the reason", () => errors.length > 0);
    assert.equal(errors[0].code, "no_token");
    assert.equal(client.state, "connected");
    // The node warns only once, a minute before expiry, so the client has to retry on its own.
    fails = false;
    await until("the new token", () => first.sent.some(({ type }) => type === "auth"));
  });

  it("are requested again if the node rejects the new one", async () => {
    const tokens = ["old", "old", "new"];
    const { socket, errors } = await openClient({ token: () => tokens.shift() });
    const first = await socket();
    first.receive(welcome);
    first.receive({ type: "token_expiring", in_ms: 60_000 });
    const auths = () => first.sent.filter(({ type }) => type === "auth");
    const { id } = await until("a token", () => auths()[0]);
    first.receive({ type: "receipt", id, status: "failed", error: { code: "not_allowed", message: "expired", retry: false } });
    await until("another token", () => auths()[1]);
    assert.deepEqual([auths()[1].token, errors.map(({ code }) => code)], ["new", ["not_allowed"]]);
  });

  it("can be replaced by the application if they are strings", async () => {
    const { client, socket, fetches } = await openClient({ token: "old" });
    const first = await socket();
    first.receive(welcome);
    const done = client.auth("new");
    const { id, token } = await until("the new token", () => first.sent.find(({ type }) => type === "auth"));
    assert.equal(token, "new");
    first.receive({ type: "receipt", id, status: "accepted" });
    await within("a receipt", done);
    first.end(1006);
    await socket(2);
    assert.equal(fetches[1].headers.authorization, "Bearer new");
  });

  it("are not replaced if the node rejects the application's new token", async () => {
    const { client, socket, fetches } = await openClient({ token: "old" });
    const first = await socket();
    first.receive(welcome);
    await within("a welcome", client.ready);
    const done = client.auth("bad");
    const { id } = await until("the new token", () => first.sent.find(({ type }) => type === "auth"));
    first.receive({ type: "receipt", id, status: "failed", error: { code: "not_allowed", message: "bad", retry: false } });
    await within("a receipt", assert.rejects(done, { code: "not_allowed" }));
    first.end(1006);
    await socket(2);
    assert.equal(fetches[1].headers.authorization, "Bearer old");
  });

  it("with invalid characters are not sent, and do not appear in errors", async () => {
    for (const given of ["se cret", "secret\n", "secr\u00e9t", "", undefined, { secret: 1 }]) {
      const { states, sockets, fetches } = await openClient({ token: () => given });
      const { error } = await until("the reason", () => states.find(({ error }) => error));
      assert.deepEqual([error.code, error.retry], ["no_token", true]);
      assert.ok(!error.message.includes("secr"));
      assert.equal(sockets.length + fetches.length, 0);
    }
  });

  it("with invalid characters close the client if the token is a string", async () => {
    for (const token of ["", "se cret"]) {
      const { client } = await openClient({ token });
      await within("the client closes", assert.rejects(client.ready, { code: "no_token" }));
    }
  });

  it("are requested with the reason `rejected`, even without /locate", async () => {
    const reasons = [];
    const { client, socket, locate } = await openClient({ token: ({ reason }) => `t${reasons.push(reason)}` }, { status: 404 });
    const first = await socket();
    locate.status = 200;
    first.end(4501, "expired");
    (await socket(2)).end(1006);
    (await socket(3)).end(4501, "expired");
    await within("the client closes", assert.rejects(client.ready, { code: "unauthorized" }));
    assert.deepEqual(reasons, ["connect", "rejected", "rejected"]);
  });

  it("close the client when rejected, even if it does not follow redirects", async () => {
    const { client, fetches, sockets } = await openClient({ token: "bad", followRedirects: false }, UNAUTHORIZED);
    await within("the client closes", assert.rejects(client.ready, { code: "unauthorized" }));
    assert.deepEqual([fetches.length, sockets.length], [1, 0]);
  });

  it("that expire during a reconnect cause no error", async () => {
    const { client, socket, errors } = await openClient({ token: () => "secret" });
    const first = await socket();
    first.receive(welcome);
    first.receive({ type: "token_expiring", in_ms: 60_000 });
    await until("the new token", () => first.sent.some(({ type }) => type === "auth"));
    first.end(1006);
    (await socket(2)).receive(welcome);
    await until("the client reconnects", () => client.stats.reconnects === 1);
    assert.deepEqual(errors, []);
  });

  it("that fail to load after the client has closed cause no error", async () => {
    let fail;
    const token = ({ reason }) => (reason === "expiring" ? new Promise((_, reject) => (fail = reject)) : "secret");
    const { client, socket, errors } = await openClient({ token });
    const first = await socket();
    first.receive(welcome);
    first.receive({ type: "token_expiring", in_ms: 60_000 });
    await until("the function is called", () => fail);
    await client.close();
    fail(new Error("too late"));
    await new Promise((resolve) => setImmediate(resolve));
    assert.deepEqual(errors, []);
  });

  it("close the client when rejected if the token is a string", async () => {
    const { client } = await openClient({ token: "bad" }, { ...UNAUTHORIZED, body: "the token has expired" });
    const error = await within("the client closes", client.ready.catch((error) => error));
    assert.deepEqual([error.code, error.definite], ["unauthorized", true]);
    assert.match(error.message, /n1:1 returned 401: .*expired/);
    assert.equal(client.state, "closed");
  });

  it("are requested once more after a rejection, with the reason", async () => {
    const reasons = [];
    const { client } = await openClient({ token: ({ reason }) => `t${reasons.push(reason)}` }, UNAUTHORIZED);
    await within("the client closes", assert.rejects(client.ready, { code: "unauthorized" }));
    assert.deepEqual(reasons, ["connect", "rejected"]);
  });

  it("that expire while connected cause a reconnect if they come from a function", async () => {
    for (const [token, state] of /** @type {const} */ ([["string", "closed"], [() => "fresh", "connecting"]])) {
      const { client, socket } = await openClient({ token });
      const first = await socket();
      first.receive(welcome);
      await within("a welcome", client.ready);
      first.end(4501, "expired");
      await until(state, () => client.state === state);
      if (state === "connecting") (await socket(2)).receive(welcome);
    }
  });
});

describe("a client", () => {
  it("requires a URL, a user or token, and a WebSocket class", () => {
    const { WebSocket } = fakePlatform();
    for (const url of ["", "ftp://n1", "ws://", "http://a b"]) {
      assert.throws(() => connect({ url, user: "alice", WebSocket }), { code: "bad_url" }, url);
    }
    assert.throws(() => connect({ url: [], user: "alice", WebSocket }), { code: "bad_url" });
    // @ts-expect-error
    assert.throws(() => connect({ user: "alice", WebSocket }), { code: "bad_url", message: /^url is undefined/ });
    assert.throws(() => connect({ url: "ws://n1", WebSocket }), { code: "unauthorized" });
    const { WebSocket: own } = globalThis;
    delete globalThis.WebSocket;
    assert.throws(() => connect({ url: "ws://n1", user: "alice" }), { code: "unsupported" });
    if (own) globalThis.WebSocket = own;
  });

  it("buffers messages in order until there is a listener", async () => {
    const { client, socket } = await openClient({ user: "alice" });
    const first = await socket();
    first.receive(welcome);
    const message = (id) => first.receive({ type: "message", stream: "everyone", id, from: "bob", to: "everyone", body: id, ts: 1 });
    message("1");
    await within("a welcome", client.ready);
    message("2");
    const received = [];
    client.on("message", ({ id }) => received.push(id));
    message("3");
    await until("all messages arrive", () => received.length === 3);
    assert.deepEqual(received, ["1", "2", "3"]);
  });

  it("acks only messages that all of its iterators have consumed", async () => {
    const { client, socket } = await openClient({ user: "alice" });
    const first = await socket();
    first.receive({ ...welcome, epoch: "e", offset: 0 });
    await within("a welcome", client.ready);
    const [fast, slow] = [client.messages(), client.messages()];
    for (const offset of [1, 2, 3]) {
      first.receive({ type: "message", stream: "inbox", epoch: "e", offset, id: `m${offset}`, from: "bob", to: {}, body: 1, ts: 1 });
    }
    for (let count = 0; count < 3; count += 1) await fast.next();
    await slow.next();
    assert.deepEqual(client.position, { epoch: "e", offset: 1 });
    // The fast iterator has consumed every message, so closing the slow one acks the rest.
    await slow.return();
    assert.deepEqual(client.position, { epoch: "e", offset: 3 });
  });

  it("does not ack messages in rooms", async () => {
    const { client, socket } = await openClient({ user: "alice", autoAck: false });
    const first = await socket();
    first.receive({ ...welcome, epoch: "e", offset: 0 });
    await within("a welcome", client.ready);
    const base = { type: "message", id: "m1", from: "bob", to: {}, body: 1, ts: 1 };
    const received = [];
    client.on("message", (message) => received.push(message));
    first.receive({ ...base, stream: "inbox", epoch: "e", offset: 1 });
    first.receive({ ...base, stream: "room:lobby", epoch: "r", offset: 7 });
    first.receive({ ...base, id: "m2", stream: "everyone" });
    for (const message of received) client.ack(message);
    const ack = await until("an ack", () => first.sent.find(({ type }) => type === "ack"));
    assert.deepEqual(ack, { type: "ack", stream: "inbox", epoch: "e", offset: 1 });
    assert.equal(received.length, 3);
  });

  it("keeps the newest events for a slow iterator", async () => {
    const { client, socket } = await openClient({ user: "alice" });
    const others = client.events("other");
    const first = await socket();
    first.receive(welcome);
    for (let number = 1; number <= 300; number += 1) first.receive({ type: "news", number });
    await client.close();
    const received = [];
    for await (const { number } of others) received.push(number);
    assert.deepEqual([received.length, received[0], received.at(-1)], [256, 45, 300]);
  });

  it("reconnects immediately if a socket emits only an error", async () => {
    const { client, socket, states } = await openClient({ user: "alice", connectTimeoutMs: 60_000 });
    (await socket()).fail();
    const second = await socket(2);
    assert.equal(second.url, "ws://n1:1/ws?user=alice&redirect=frame");
    // Further events from a failed socket are ignored, as is an error event after the welcome.
    (await socket()).end(1006);
    second.receive(welcome);
    await within("a welcome", client.ready);
    second.fail();
    assert.deepEqual(states.map(({ state }) => state), ["connecting", "connected"]);
  });

  it("closes if the platform cannot open the URL", async () => {
    class WebSocket {
      constructor() {
        throw new Error("an insecure connection from a page over HTTPS");
      }
    }
    const { client } = await openClient({ user: "alice", WebSocket }, { status: 0 });
    await within("the client closes", assert.rejects(client.ready, { code: "unsupported", message: /insecure/ }));
  });

  it("continues if the platform rejects a URL from /locate, which may have come from a gateway", async () => {
    const { WebSocket: Fake, sockets } = fakePlatform();
    function WebSocket(url, protocols) {
      if (url.includes("portal")) throw new Error("a blocked port");
      return new Fake(url, protocols);
    }
    await openClient({ user: "alice", WebSocket }, { body: { url: "http://portal:25/login" } });
    assert.match((await until("a socket", () => sockets[0])).url, /^ws:\/\/n1:1\//);
  });

  it("reports the likely cause of a failed connection", async () => {
    const { socket, states } = await openClient({ user: "alice", followRedirects: false }, { status: 0 });
    (await socket()).end(1006);
    (await socket(2)).onerror({ message: "connect ECONNREFUSED" });
    await until("both errors are reported", () => states.length === 2);
    assert.deepEqual(states.map(({ error }) => error.message), [
      "n1:1 cannot be reached: it is down, or rejects this origin",
      "n1:1 cannot be reached: connect ECONNREFUSED",
    ]);
  });

  it("can be closed by a listener", async () => {
    const { client, socket } = await openClient({ user: "alice", closeTimeoutMs: 60_000 });
    client.on("state", ({ state }) => state === "connected" && client.close());
    const first = await socket();
    first.receive(welcome);
    await until("the client is closed", () => client.state === "closed");
    assert.equal(first.closedWith, 1000);
  });

  it("ends its iterators, with the error if there is one", async () => {
    const good = await openClient({ user: "alice" });
    (await good.socket()).receive(welcome);
    const messages = good.client.messages();
    const next = messages.next();
    await good.client.close();
    assert.deepEqual(await next, { value: undefined, done: true });
    const bad = await openClient({ user: "alice" });
    const states = bad.client.events("state");
    (await bad.socket()).receive(welcome);
    assert.equal((await states.next()).value.state, "connected");
    (await bad.socket()).end(4510);
    assert.equal((await states.next()).value.state, "closed");
    await assert.rejects(states.next(), { code: "disconnected", closeCode: 4510 });
  });

  it("continues if a listener throws", async () => {
    const { client, socket } = await openClient({ user: "alice" });
    const thrown = new Promise((resolve) => process.setUncaughtExceptionCaptureCallback(resolve));
    const off = client.on("state", () => {
      off();
      throw new Error("in a listener");
    });
    (await socket()).receive(welcome);
    await within("a welcome", client.ready);
    assert.equal((await within("the error", thrown)).message, "in a listener");
    process.setUncaughtExceptionCaptureCallback(null);
    assert.equal(client.state, "connected");
  });

  it("can be called from its own listeners", async () => {
    const { client, socket } = await openClient({ user: "alice" });
    client.on("state", ({ state }) => {
      if (state === "connected") void client.send({ user: "bob" }, "at once").catch(() => {});
      if (state === "closed") assert.rejects(client.send({ user: "bob" }, "too late"), { code: "closed" });
    });
    const first = await socket();
    first.receive(welcome);
    await until("the message is sent", () => first.sent.some(({ body }) => body === "at once"));
  });

  it("pings immediately when the platform reports that it is online", async () => {
    const listeners = new Map();
    const { addEventListener, removeEventListener } = globalThis;
    globalThis.addEventListener = (name, listener) => listeners.set(name, listener);
    globalThis.removeEventListener = (name) => listeners.delete(name);
    try {
      const { client, socket } = await openClient({ user: "alice", backoffFirstMs: 600_000, backoffMinMs: 0, backoffMaxMs: 600_000 });
      (await socket()).receive(welcome);
      await within("a welcome", client.ready);
      assert.deepEqual([...listeners.keys()], ["online"]);
      const { sent } = await socket();
      listeners.get("online")();
      await until("the client pings the node", () => sent.some(({ type }) => type === "ping"));
      await client.close();
      assert.equal(listeners.size, 0);
    } finally {
      Object.assign(globalThis, { addEventListener, removeEventListener });
    }
  });

  it("survives unknown and invalid messages", async () => {
    const { client, socket, errors } = await openClient({ user: "alice" });
    const first = await socket();
    first.receive(welcome);
    await within("a welcome", client.ready);
    const others = [];
    client.on("other", (other) => others.push(other));
    first.receive({ type: "news", id: 7 });
    for (const data of ["not json", "[]", "{}", "null", '{"type":7}']) first.onmessage({ data });
    first.receive({ type: "error", code: "bad_request", message: "what?", retry: false });
    assert.deepEqual(others, [{ type: "news", id: 7 }]);
    assert.deepEqual(errors.map(({ code }) => code), [...Array(5).fill("not_understood"), "bad_request"]);
    assert.equal(client.state, "connected");
  });
});
