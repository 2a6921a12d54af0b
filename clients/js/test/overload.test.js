// What the client does when a node says that it is overloaded.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { connect } from "../src/index.js";
import { fakePlatform, scripted } from "./support/fakes.js";

const outcomeOf = (promise) => promise.then((reply) => ({ reply }), (error) => ({ error }));
const send = (script, id, options) =>
  outcomeOf(script.machine.request({ type: "send", to: { user: "bob" }, body: id }, { id, ...options }));
const OVERLOAD = { code: "rate_limited", message: "overloaded", retry: true, retry_after_ms: 200 };
const refused = (id, error = OVERLOAD) => ({ type: "receipt", id, status: "failed", error });
const accepted = (id) => ({ type: "receipt", id, status: "accepted", copies: 2 });
const idsOf = (script) => script.written().map(({ id }) => id);

/** Returns a connected client that has written these sends. With its random number, 200 ms become 300. */
function sending(...ids) {
  const script = scripted();
  const link = script.connect();
  const outcomes = ids.map((id) => send(script, id));
  assert.deepEqual(idsOf(script), ids);
  return { script, link, outcomes };
}

describe("requests to an overloaded node", () => {
  it("refused sends are repeated after the wait, in their order, ahead of new ones and in a growing window", async () => {
    const { script, link, outcomes } = sending("a", "b", "c");
    script.said(link, refused("a"));
    send(script, "d");
    script.said(link, refused("b"));
    script.said(link, refused("c"));
    assert.equal(script.machine.deadline(), 300);
    assert.deepEqual(idsOf(script.at(299)), []);
    assert.deepEqual(idsOf(script.at(300)), ["a"]);
    script.said(link, accepted("a"));
    assert.deepEqual(idsOf(script), ["b", "c"]);
    script.said(link, accepted("b"));
    assert.deepEqual(idsOf(script), ["d"]);
    assert.equal((await outcomes[0]).reply.status, "accepted");
  });

  it("the wait is at least the named time", () => {
    const { script, link } = sending("a");
    script.random = 0;
    script.said(link, refused("a"));
    assert.equal(script.machine.deadline(), 200);
  });

  it("a repeat waits for later sends that may yet be refused, and not for earlier ones", () => {
    const { script, link } = sending("slow", "a", "b");
    script.said(link, refused("a"));
    assert.deepEqual(idsOf(script.at(300)), []);
    script.said(link, refused("b"));
    assert.deepEqual(idsOf(script.at(600)), ["a"]);
  });

  it("a refusal without a time goes to the program and holds nothing back", async () => {
    const { script, link, outcomes } = sending("a");
    script.said(link, refused("a", { code: "rate_limited", retry: true }));
    assert.equal((await outcomes[0]).error.retryAfterMs, undefined);
    send(script, "b");
    assert.deepEqual(idsOf(script), ["b"]);
  });

  it("a message with qos 0 fails, and only acks, pings and tokens are written during the wait", async () => {
    const { script, link } = sending();
    const outcome = send(script, "t", { repeatable: false });
    script.said(link, refused("t", { ...OVERLOAD, retry_after_ms: 20_000 }));
    const { error } = await outcome;
    assert.deepEqual([error.code, error.retryAfterMs, error.definite], ["rate_limited", 20_000, true]);
    script.done();
    send(script, "a");
    script.machine.auth("fresh");
    script.machine.ack({ epoch: "e", offset: 1 });
    assert.deepEqual(script.at(25_000).frames().map(({ type }) => type), ["auth", "ping", "ack"]);
  });

  it("a new connection gets all waiting requests at once, and their failures are definite", async () => {
    const { script, link, outcomes } = sending("a", "b");
    script.said(link, refused("a", { ...OVERLOAD, retry_after_ms: 20_000 }));
    send(script, "c");
    script.closed(link, 1006);
    const next = script.at(1_000).located().link;
    script.welcome(next);
    assert.deepEqual(idsOf(script), ["a", "b", "c"]);
    for (const id of ["a", "b"]) script.said(next, refused(id, { code: "inbox_full" }));
    assert.deepEqual((await Promise.all(outcomes)).map(({ error }) => error.definite), [true, false]);
  });

  it("the program gets the refusal if the client is closed before the repeat", async () => {
    const { script, link, outcomes } = sending("a");
    script.said(link, refused("a", { ...OVERLOAD, retry_after_ms: 20_000 }));
    script.machine.close();
    script.at(5_000);
    const { error } = await outcomes[0];
    assert.deepEqual([error.code, error.retryAfterMs, error.definite], ["rate_limited", 20_000, true]);
  });

  it("a join or a subscription is not repeated behind the request that has ended it", async () => {
    const { script, link } = sending();
    const { machine } = script;
    const outcomes = [machine.join("left"), machine.presence({ users: ["bob"] }, true)].map(outcomeOf);
    machine.join("kept");
    machine.leave("left");
    machine.presence({ users: ["bob"] }, false);
    const [left, watch, kept, leave, unwatch] = idsOf(script);
    for (const id of [left, watch, kept]) script.said(link, refused(id));
    script.said(link, { type: "receipt", id: leave, status: "left" });
    script.said(link, { type: "presence", id: unwatch, online: { bob: true } });
    assert.deepEqual(idsOf(script.at(300)), [kept]);
    assert.deepEqual((await Promise.all(outcomes)).map(({ error }) => error.retryAfterMs), [200, 200]);
  });

  it("the client's own requests wait, too, and the program hears nothing of it", () => {
    const script = scripted({ catchUp: true });
    const old = script.connect();
    script.machine.join("lobby");
    script.said(old, { type: "receipt", id: idsOf(script)[0], status: "joined", epoch: "e", offset: 4 });
    script.closed(old, 1006);
    const { link } = script.at(1_000).located();
    script.welcome(link);
    for (const id of idsOf(script.at(1_000))) script.said(link, refused(id));
    send(script, "a");
    assert.deepEqual(script.at(1_299).done(), []);
    assert.deepEqual(script.at(1_300).written().map(({ type }) => type), ["join", "send", "rooms"]);
  });
});

describe("connecting to an overloaded node", () => {
  /** Refuses a connection as a node does it for browsers. */
  function refuse(script, link) {
    script.said(link, { type: "error", ...OVERLOAD, retry_after_ms: 4_000 });
    script.closed(link, 1013);
  }

  it("another node is asked at once, and the same one only after its time", () => {
    const script = scripted({ url: ["ws://n1:1", "ws://n3:3"] }).at(0);
    const [[, first]] = script.done("locate");
    script.machine.connections.located(first);
    refuse(script, first);
    const [[, second, url]] = script.at(0).done("locate");
    assert.match(url, /n3:3/);
    script.machine.connections.located(second);
    script.closed(second, 1006);
    assert.equal(script.done("tell").at(-1)[2].retryInMs, 6_000);
    assert.deepEqual(script.at(5_999).done(), []);
    assert.equal(script.at(6_000).done("locate").length, 1);
  });

  it("a redirect to the node is not followed before its time", () => {
    const script = scripted().at(0);
    refuse(script, script.located().link);
    const [[, link]] = script.at(1_000).done("open");
    script.said(link, { type: "redirect", url: "ws://n2:2/ws?hop=1", reason: "not_owner" });
    assert.deepEqual(script.done("open"), []);
    assert.equal(script.machine.deadline(), 6_000);
  });

  it("the Retry-After of /locate counts if the handshake fails, too", async (test) => {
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
