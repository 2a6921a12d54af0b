// Tests how the client backs off when a node reports overload.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { connect } from "../src/index.js";
import { fakePlatform, scripted } from "./support/fakes.js";

const outcomeOf = (promise) => promise.then((reply) => ({ reply }), (error) => ({ error }));
const send = (script, id, options) =>
  outcomeOf(script.machine.request({ type: "send", to: { user: "bob" }, body: id }, { id, ...options }));
const OVERLOAD = { code: "rate_limited", message: "overloaded", retry: true, retry_after_ms: 200 };
const rejected = (id, error = OVERLOAD) => ({ type: "receipt", id, status: "failed", error });
const accepted = (id) => ({ type: "receipt", id, status: "accepted", replicas: 2 });
const idsOf = (script) => script.written().map(({ id }) => id);

/**
 * Returns a connected client that has written one send per ID. The scripted jitter turns a 200 ms
 * delay into 300 ms.
 */
function sending(...ids) {
  const script = scripted();
  const link = script.connect();
  const outcomes = ids.map((id) => send(script, id));
  assert.deepEqual(idsOf(script), ids);
  return { script, link, outcomes };
}

describe("requests to an overloaded node", () => {
  it("rejected sends are retried after the delay, in order, before new ones and with a growing window", async () => {
    const { script, link, outcomes } = sending("a", "b", "c");
    script.receive(link, rejected("a"));
    send(script, "d");
    script.receive(link, rejected("b"));
    script.receive(link, rejected("c"));
    assert.equal(script.machine.deadline(), 300);
    assert.deepEqual(idsOf(script.at(299)), []);
    assert.deepEqual(idsOf(script.at(300)), ["a"]);
    script.receive(link, accepted("a"));
    assert.deepEqual(idsOf(script), ["b", "c"]);
    script.receive(link, accepted("b"));
    assert.deepEqual(idsOf(script), ["d"]);
    assert.equal((await outcomes[0]).reply.status, "accepted");
  });

  it("the delay is at least `retry_after_ms`", () => {
    const { script, link } = sending("a");
    script.random = 0;
    script.receive(link, rejected("a"));
    assert.equal(script.machine.deadline(), 200);
  });

  it("a retry waits for later sends that could still be rejected, but not for earlier ones", () => {
    const { script, link } = sending("slow", "a", "b");
    script.receive(link, rejected("a"));
    assert.deepEqual(idsOf(script.at(300)), []);
    script.receive(link, rejected("b"));
    assert.deepEqual(idsOf(script.at(600)), ["a"]);
  });

  it("a rejection without a delay is surfaced to the application and blocks nothing", async () => {
    const { script, link, outcomes } = sending("a");
    script.receive(link, rejected("a", { code: "rate_limited", retry: true }));
    assert.equal((await outcomes[0]).error.retryAfterMs, undefined);
    send(script, "b");
    assert.deepEqual(idsOf(script), ["b"]);
  });

  it("a QoS 0 message fails, and only acks, pings and tokens are written during the delay", async () => {
    const { script, link } = sending();
    const outcome = send(script, "t", { retryable: false });
    script.receive(link, rejected("t", { ...OVERLOAD, retry_after_ms: 20_000 }));
    const { error } = await outcome;
    assert.deepEqual([error.code, error.retryAfterMs, error.definite], ["rate_limited", 20_000, true]);
    script.actions();
    send(script, "a");
    script.machine.auth("fresh");
    script.machine.ack({ epoch: "e", offset: 1 });
    assert.deepEqual(script.at(25_000).frames().map(({ type }) => type), ["auth", "ping", "ack"]);
  });

  it("a new connection sends all queued requests immediately, and their failures are definite", async () => {
    const { script, link, outcomes } = sending("a", "b");
    script.receive(link, rejected("a", { ...OVERLOAD, retry_after_ms: 20_000 }));
    send(script, "c");
    script.closed(link, 1006);
    const next = script.at(1_000).located().link;
    script.welcome(next);
    assert.deepEqual(idsOf(script), ["a", "b", "c"]);
    for (const id of ["a", "b"]) script.receive(next, rejected(id, { code: "inbox_full" }));
    assert.deepEqual((await Promise.all(outcomes)).map(({ error }) => error.definite), [true, false]);
  });

  it("the application receives the rejection if the client closes before the retry", async () => {
    const { script, link, outcomes } = sending("a");
    script.receive(link, rejected("a", { ...OVERLOAD, retry_after_ms: 20_000 }));
    script.machine.close();
    script.at(5_000);
    const { error } = await outcomes[0];
    assert.deepEqual([error.code, error.retryAfterMs, error.definite], ["rate_limited", 20_000, true]);
  });

  it("a join or subscription is not retried after a later request has canceled it", async () => {
    const { script, link } = sending();
    const { machine } = script;
    const outcomes = [machine.join("left"), machine.presence({ users: ["bob"] }, true)].map(outcomeOf);
    machine.join("kept");
    machine.leave("left");
    machine.presence({ users: ["bob"] }, false);
    const [left, watch, kept, leave, unwatch] = idsOf(script);
    for (const id of [left, watch, kept]) script.receive(link, rejected(id));
    script.receive(link, { type: "receipt", id: leave, status: "left" });
    script.receive(link, { type: "presence", id: unwatch, online: { bob: true } });
    assert.deepEqual(idsOf(script.at(300)), [kept]);
    assert.deepEqual((await Promise.all(outcomes)).map(({ error }) => error.retryAfterMs), [200, 200]);
  });

  it("internal requests also back off, without notifying the application", () => {
    const script = scripted({ catchUp: true });
    const old = script.connect();
    script.machine.join("lobby");
    script.receive(old, { type: "receipt", id: idsOf(script)[0], status: "joined", epoch: "e", offset: 4 });
    script.closed(old, 1006);
    const { link } = script.at(1_000).located();
    script.welcome(link);
    for (const id of idsOf(script.at(1_000))) script.receive(link, rejected(id));
    send(script, "a");
    assert.deepEqual(script.at(1_299).actions(), []);
    assert.deepEqual(script.at(1_300).written().map(({ type }) => type), ["join", "send", "rooms"]);
  });
});

describe("connecting to an overloaded node", () => {
  /** Rejects a connection the way a node does for browsers: with an error frame, then a close. */
  function rejectConnection(script, link) {
    script.receive(link, { type: "error", ...OVERLOAD, retry_after_ms: 4_000 });
    script.closed(link, 1013);
  }

  it("another node is tried immediately, and the overloaded one only after its delay", () => {
    const script = scripted({ url: ["ws://n1:1", "ws://n3:3"] }).at(0);
    const [[, first]] = script.actions("locate");
    script.machine.connections.located(first);
    rejectConnection(script, first);
    const [[, second, url]] = script.at(0).actions("locate");
    assert.match(url, /n3:3/);
    script.machine.connections.located(second);
    script.closed(second, 1006);
    assert.equal(script.actions("emit").at(-1)[2].retryInMs, 6_000);
    assert.deepEqual(script.at(5_999).actions(), []);
    assert.equal(script.at(6_000).actions("locate").length, 1);
  });

  it("a redirect to the overloaded node is not followed until its delay has passed", () => {
    const script = scripted().at(0);
    rejectConnection(script, script.located().link);
    const [[, link]] = script.at(1_000).actions("open");
    script.receive(link, { type: "redirect", url: "ws://n2:2/ws?hop=1", reason: "not_owner" });
    assert.deepEqual(script.actions("open"), []);
    assert.equal(script.machine.deadline(), 6_000);
  });

  it("the Retry-After from /locate applies if the handshake also fails", async (test) => {
    const { WebSocket: Socket, fetch, locate } = fakePlatform();
    Object.assign(locate, { status: 503, headers: { "retry-after": "7" } });
    class WebSocket extends Socket {
      constructor(url, protocols) {
        super(url, protocols);
        queueMicrotask(() => this.end(1006));
      }
    }
    const client = connect({ url: "ws://n1:1", user: "alice", WebSocket, fetch });
    test.after(() => client.close());
    const { error, retryInMs } = await new Promise((resolve) => client.on("state", (state) => state.error && resolve(state)));
    assert.equal(error.retryAfterMs, 7_000);
    assert.ok(retryInMs > 6_000, `${retryInMs}`);
  });
});
