// Tests the client state machine. Failed attempts are covered in machine-faults.test.js.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { scripted } from "./support/fakes.js";

const outcomeOf = (promise) => promise.then((reply) => ({ reply }), (error) => ({ error }));
const send = (script, id, { to = { user: "bob" }, ...options } = {}) =>
  outcomeOf(script.machine.request({ type: "send", to, body: id }, { id, ...options }));

describe("connecting", () => {
  it("the client calls /locate first and connects to the returned URL", () => {
    const script = scripted().at(0);
    const [[, link, url, reason]] = script.actions("locate");
    assert.deepEqual([url, reason], ["http://n1:1/locate?user=alice", "connect"]);
    script.machine.connections.located(link, "wss://n2/ws?user=alice&hop=1");
    assert.deepEqual(script.actions(), [["open", link, "wss://n2/ws?user=alice&hop=1", false]]);
  });

  it("without /locate, the client asks the node for a redirect message", () => {
    const script = scripted({ url: "https://n1/base" }).at(0);
    const [[, link]] = script.actions("locate");
    script.machine.connections.located(link);
    assert.deepEqual(script.actions(), [["open", link, "wss://n1/base/ws?user=alice&redirect=frame", true]]);
    script.receive(link, { type: "redirect", url: "wss://n2/ws?hop=1", reason: "not_owner" });
    const [close, emit, open] = script.actions();
    assert.deepEqual(close, ["close", link]);
    assert.deepEqual(emit, ["emit", "redirect", { to: "n2", reason: "not_owner" }]);
    assert.deepEqual(open, ["open", link, "wss://n2/ws?hop=1", false]);
  });

  it("the client rejects invalid redirects and limits the number of hops", () => {
    for (const url of ["javascript:1", "n2:2/ws", "ws://n2/ws?secret", undefined]) {
      const script = scripted({ url: "wss://n1" }).at(0);
      const [[, link]] = script.actions("locate");
      script.machine.connections.located(link);
      script.receive(link, { type: "redirect", url, reason: "not_owner" });
      const [[, , state]] = script.actions("emit");
      assert.deepEqual([state.state, state.error.code], ["connecting", "broken"]);
      assert.ok(!state.error.message.includes("secret"));
    }
    const script = scripted().at(0);
    const { link } = script.located();
    for (let hops = 2; hops <= 6; hops += 1) script.receive(link, { type: "redirect", url: "ws://n3/ws", reason: "moved" });
    assert.equal(script.actions("open").length, 4);
  });

  it("if the located node is down, the client connects to the configured node", () => {
    const script = scripted().at(0);
    const { link } = script.located();
    script.closed(link, 1006);
    assert.equal(script.at(0).actions("open")[0][2], "ws://n1:1/ws?user=alice&redirect=frame");
  });

  it("the backoff doubles up to a maximum, and a stable connection resets it", () => {
    const script = scripted({ backoffFirstMs: 1_000, backoffMaxMs: 4_000 });
    const waits = [];
    for (let attempts = 0; attempts < 4; attempts += 1) {
      script.at(script.machine.deadline());
      const [[, link]] = script.actions("locate");
      script.machine.connections.located(link);
      script.closed(link, 1013);
      waits.push(script.machine.deadline() - script.now);
    }
    assert.deepEqual(waits, [1_000, 2_000, 4_000, 4_000]);
    script.at(script.machine.deadline());
    const link = script.connect();
    script.at(script.now + 10_000);
    script.closed(link, 1006);
    assert.equal(script.machine.deadline() - script.now, 1_000);
  });

  it("node restarts do not increase the backoff", () => {
    const script = scripted({ backoffFirstMs: 1_000 });
    for (let restarts = 0; restarts < 3; restarts += 1) {
      script.closed(script.connect(), 1012);
      assert.equal(script.machine.deadline() - script.now, 1_000);
      script.at(script.machine.deadline());
    }
  });

  it("the client tries all configured nodes before backing off", () => {
    const script = scripted({ url: ["ws://n1", "ws://n2", "ws://n3"] });
    for (const node of ["n1", "n2", "n3"]) {
      script.at(0);
      const [[, link, url]] = script.actions("locate");
      assert.equal(new URL(url).host, node);
      script.machine.connections.located(link);
      script.closed(link, 1006);
    }
    assert.equal(script.machine.deadline(), 1_000);
  });

  for (const [code, host] of [[1006, "n2:2"], [1012, "n1:1"], [1013, "n1:1"]]) {
    it(`after n2:2 closes with ${code}, the client tries ${host} first`, () => {
      const script = scripted({ url: ["ws://n2:2", "ws://n1:1"] });
      script.closed(script.connect(), code);
      assert.equal(script.at(script.machine.deadline()).actions("locate")[0][1].host, host);
    });
  }

  it("after 1013, the client asks a second node before it returns to the same one under another name", () => {
    const script = scripted({ url: ["ws://alias", "ws://n1"] });
    script.closed(script.connect(), 1013);
    const [[, link]] = script.at(script.machine.deadline()).actions("locate");
    script.machine.connections.located(link, "ws://n2:2/ws?hop=1");
    const [[, next]] = script.at(script.now).actions("locate");
    assert.deepEqual([link.host, next.host], ["alias", "n1"]);
    script.machine.connections.located(next, "ws://n2:2/ws?hop=1");
    assert.equal(script.actions("open").length, 1);
  });

  it("the client abandons a node that does not respond in time", () => {
    const script = scripted({ connectTimeoutMs: 500 }).at(0);
    const [[, link]] = script.actions("locate");
    script.machine.connections.located(link);
    script.actions();
    assert.deepEqual(script.at(500).actions("close"), [["close", link, true]]);
  });

  it("the reported retry delay is a non-negative integer", () => {
    const script = scripted({ backoffMinMs: 0 });
    const link = script.connect();
    script.random = 0.3333;
    script.closed(link, 1006);
    assert.equal(script.actions("emit").at(-1)[2].retryInMs, 334);
    // The backoff has already elapsed by the time it is reported.
    script.at(script.machine.deadline());
    const next = script.located().link;
    script.welcome(next);
    script.receive(next, { type: "redirect", url: "ws://n3/ws", reason: "moved", after_ms: 0 });
    script.at(script.now);
    script.closed(script.actions("open")[0][1], 1013);
    script.now += 60_000;
    script.closed(next, 1006);
    assert.equal(script.actions("emit").at(-1)[2].retryInMs, 0);
  });

  it("the close code decides whether the client reconnects", () => {
    const permanent = [4500, 4501, 4503, 4509, 4510, 4511, 4999];
    const retryable = [1000, 1001, 1002, 1005, 1006, 1007, 1008, 1009, 1011, 1012, 1013, 4000, 4307, 4408, 4413, 4429, 4499];
    for (const code of [...permanent, ...retryable]) {
      const script = scripted();
      script.closed(script.connect(), code);
      assert.equal(script.machine.deadline() === Infinity, permanent.includes(code), String(code));
      assert.equal(script.actions("end").length, permanent.includes(code) ? 1 : 0, String(code));
    }
  });

  it("a client keeps running when its own new session replaces the old one", () => {
    const script = scripted();
    const link = script.connect();
    script.receive(link, { type: "redirect", url: "ws://n3/ws?hop=1", reason: "moved", after_ms: 0 });
    script.at(0);
    const [[, next]] = script.actions("open");
    script.closed(link, 4511);
    assert.deepEqual(script.actions("end"), []);
    script.welcome(next);
    assert.equal(script.actions("emit").at(-1)[2].state, "connected");
  });
});

describe("redirects", () => {
  it("after a redirect, the old connection only delivers outstanding replies", async () => {
    const script = scripted();
    const old = script.connect();
    const lost = send(script, "fleeting", { retryable: false });
    const kept = send(script, "kept");
    script.receive(old, { type: "redirect", url: "ws://n3:3/ws?hop=1", reason: "drain", after_ms: 350 });
    assert.equal(script.at(349).actions("open").length, 0);
    script.at(350);
    const [[, link, url, given]] = script.actions("open");
    assert.deepEqual([url, given], ["ws://n3:3/ws?hop=1&epoch=e&offset=0", false]);
    script.message(old, 1);
    assert.equal(script.actions("message").length, 1);
    script.welcome(link, { epoch: "e", offset: 1, recovered: true });
    assert.deepEqual(script.written().map(({ id }) => id), ["kept"]);
    // Stored messages are only accepted from the new connection, but transient ones from either.
    script.message(old, 2);
    script.message(old, undefined, { id: "q0" });
    assert.deepEqual(script.actions("message").map(([, { message }]) => message.id), ["q0"]);
    script.receive(old, { type: "receipt", id: "kept", status: "accepted", replicas: 2 });
    assert.equal((await kept).reply.replicas, 2);
    assert.deepEqual(script.at(350 + 500).actions("close"), []);
    script.at(25_350).receive(link, { type: "pong" });
    assert.deepEqual(script.at(350 + 35_000).actions("close"), [["close", old]]);
    assert.equal((await lost).error.code, "unknown");
  });

  for (const rejection of [1006, 1013]) {
    it(`a redirect target that fails with ${rejection} is forgotten, and the client tries each configured node`, () => {
      const script = scripted({ url: ["ws://n1", "ws://n2"] });
      const old = script.connect();
      script.receive(old, { type: "redirect", url: "ws://n3/ws?hop=1", reason: "moved", after_ms: 1_000 });
      script.closed(old, 1013);
      const hosts = [];
      for (let attempts = 0; attempts < 5; attempts += 1) {
        const [kind, link] = script.actions().find(([kind]) => kind === "locate" || kind === "open");
        if (kind === "locate") script.machine.connections.located(link);
        hosts.push(link.host);
        script.closed(link, rejection);
        script.actions();
        script.at(script.machine.deadline());
      }
      assert.deepEqual(hosts, ["n3", "n2", "n1", "n2", "n1"]);
    });
  }

  it("a transient message is delivered once if the user is removed from its room during a redirect", () => {
    const script = scripted();
    const old = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(old, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 0 });
    script.receive(old, { type: "redirect", url: "ws://n3:3/ws?hop=1", reason: "drain", after_ms: 350 });
    const [[, link]] = script.at(350).actions("open");
    script.message(old, undefined, { stream: "room:a", id: "q0" });
    assert.equal(script.actions("message").length, 1);
    script.receive(old, { type: "error", code: "not_allowed", message: "no", retry: false, room: "a" });
    script.welcome(link, { epoch: "e", offset: 0, recovered: true });
    script.message(link, undefined, { stream: "room:a", id: "q0" });
    assert.deepEqual(script.actions("message"), []);
  });

  it("a client that disconnects before a scheduled redirect still connects to the new node", () => {
    const script = scripted();
    const old = script.connect();
    script.receive(old, { type: "redirect", url: "ws://n3:3/ws?hop=1", reason: "drain", after_ms: 5_000 });
    script.closed(old, 1006);
    assert.equal(script.actions("open")[0][2], "ws://n3:3/ws?hop=1&epoch=e&offset=0");
  });
});

describe("requests", () => {
  it("pending requests are retried in order after the welcome, before new ones", () => {
    const script = scripted();
    const first = script.connect();
    void send(script, "a");
    void send(script, "b", { retryable: false });
    void send(script, "c");
    script.receive(first, { type: "receipt", id: "a", status: "accepted" });
    script.closed(first, 1006);
    void send(script, "d");
    void send(script, "e", { retryable: false });
    script.actions();
    script.at(script.machine.deadline());
    const { link } = script.located();
    assert.deepEqual(script.written(), []);
    script.welcome(link);
    void send(script, "f");
    assert.deepEqual(script.written().map(({ id }) => id), ["c", "d", "e", "f"]);
  });

  it("a full queue, a duplicate ID and an oversized message are rejected immediately", async () => {
    const script = scripted({ outstandingMax: 2 });
    const link = script.connect();
    void send(script, "a");
    assert.throws(() => script.machine.request({ type: "send" }, { id: "a" }), { code: "id_in_use", definite: true });
    void send(script, "b");
    const full = { code: "queue_full", retry: true, definite: true };
    assert.throws(() => script.machine.request({ type: "send" }, { id: "c" }), full);
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    const next = script.located();
    script.receive(next.link, { type: "receipt", id: "a", status: "accepted" });
    const other = scripted().at(0);
    const located = other.located();
    other.welcome(located.link, { max_message_bytes: 50 });
    const { error } = await send(other, "x".repeat(50));
    assert.deepEqual([error.code, error.definite], ["too_large", true]);
  });

  it("a receipt settles only the request with its ID, and only once", async () => {
    const script = scripted();
    const link = script.connect();
    const outcome = send(script, "a");
    script.receive(link, { type: "receipt", id: "zzz", status: "accepted" });
    const failure = { code: "inbox_full", message: "too much waits", retry: true };
    script.receive(link, { type: "receipt", id: "a", status: "failed", error: failure });
    script.receive(link, { type: "receipt", id: "a", status: "accepted" });
    const { error } = await outcome;
    assert.deepEqual([error.code, error.message, error.retry, error.definite], [...Object.values(failure), true]);
  });

  it("close waits for receipts and acks consumed messages", async () => {
    const script = scripted({ closeTimeoutMs: 1_000 });
    const link = script.connect();
    const [a, b] = [send(script, "a"), send(script, "b")];
    script.message(link, 1);
    const [[, item]] = script.actions("message");
    script.machine.onConsumed(item);
    script.machine.close();
    script.receive(link, { type: "receipt", id: "a", status: "accepted" });
    assert.ok((await a).reply);
    script.at(50);
    assert.deepEqual(script.actions("end"), []);
    assert.throws(() => script.machine.request({ type: "send" }), { code: "closed" });
    script.receive(link, { type: "receipt", id: "b", status: "accepted" });
    const [[, , ack], close] = script.at(51).actions();
    assert.equal(JSON.parse(ack).offset, 1);
    assert.deepEqual(close, ["close", link, false]);
    assert.ok((await b).reply);
  });

  it("after the close timeout, written requests fail with `unknown` and the rest with `closed`", async () => {
    const script = scripted({ closeTimeoutMs: 1_000 });
    const link = script.connect();
    const written = send(script, "a");
    script.closed(link, 1006);
    const unwritten = send(script, "b");
    script.machine.close();
    script.at(1_000);
    assert.equal(script.actions("end").length, 1);
    assert.deepEqual([(await written).error.code, (await unwritten).error.code], ["unknown", "closed"]);
  });
});

describe("messages", () => {
  it("duplicates are dropped by sender and ID but still advance the position", () => {
    const script = scripted();
    const link = script.connect();
    script.message(link, 1);
    script.message(link, 2, { id: "m1" });
    script.message(link, 3, { id: "m1", from: "carol" });
    assert.deepEqual(script.actions("message").map(([, { message }]) => [message.from, message.id]), [
      ["bob", "m1"],
      ["carol", "m1"],
    ]);
    assert.equal(script.machine.stats().duplicatesDropped, 1);
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    assert.match(script.located().url, /epoch=e&offset=3$/);
  });

  it("one ack covers several messages", () => {
    const script = scripted();
    const link = script.connect();
    for (let offset = 1; offset <= 3; offset += 1) script.message(link, offset);
    const items = script.actions("message").map(([, item]) => item);
    script.machine.onConsumed(items[1]);
    script.machine.onConsumed(items[2]);
    assert.equal(script.machine.position().offset, 0);
    script.machine.onConsumed(items[0]);
    assert.equal(script.machine.position().offset, 3);
    assert.deepEqual(script.at(99).written(), []);
    const ack = { type: "ack", stream: "inbox", epoch: "e", offset: 3 };
    assert.deepEqual(script.at(100).written(), [ack]);
    for (let offset = 4; offset < 4 + 64; offset += 1) script.message(link, offset);
    for (const [, item] of script.actions("message")) script.machine.onConsumed(item);
    assert.equal(script.at(100).written()[0].offset, 67);
    // The last ack may have been lost, so the client resends it.
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    script.welcome(script.located().link, { epoch: "e", offset: 67, recovered: true });
    assert.equal(script.written()[0].offset, 67);
  });

  it("a position never moves backward within an epoch, but may switch epochs", () => {
    const script = scripted({ resume: { epoch: "e", offset: 5 } }).at(0);
    const { link, url } = script.located();
    assert.match(url, /epoch=e&offset=5$/);
    script.welcome(link, { epoch: "f", offset: 2, recovered: false });
    assert.deepEqual(script.actions("emit").map(([, name]) => name), ["state", "gap"]);
    assert.deepEqual(script.machine.position(), { epoch: "f", offset: 2 });
  });

  it("messages skipped because the buffer was full are requested again later", () => {
    const script = scripted({ bufferMax: 4 });
    const link = script.connect();
    for (let offset = 1; offset <= 6; offset += 1) script.message(link, offset);
    const items = script.actions("message").map(([, item]) => item);
    assert.equal(items.length, 4);
    for (const item of items.slice(0, 2)) script.machine.onConsumed(item);
    assert.deepEqual(script.actions("close"), [["close", link]]);
    assert.match(script.at(0).located().url, /epoch=e&offset=4$/);
  });

  it("after a reconnect, one request joins all rooms from their positions", async () => {
    const script = scripted();
    const link = script.connect();
    for (const room of ["a", "b"]) {
      const joined = outcomeOf(script.machine.join(room));
      const [{ id }] = script.written();
      script.receive(link, { type: "receipt", id, status: "joined", epoch: "r", offset: 7 });
      assert.deepEqual((await joined).reply, { epoch: "r", offset: 7, recovered: undefined });
    }
    script.message(link, 8, { stream: "room:a", epoch: "r" });
    script.machine.onConsumed(script.actions("message")[0][1]);
    assert.deepEqual(script.machine.roomPosition("a"), { epoch: "r", offset: 8 });
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    const next = script.located().link;
    script.welcome(next, { epoch: "e", offset: 0, recovered: true });
    const [{ type, id, rooms }] = script.written();
    assert.deepEqual([type, rooms], [
      "join",
      [
        { room: "a", since: { epoch: "r", offset: 8 } },
        { room: "b", since: { epoch: "r", offset: 7 } },
      ],
    ]);
    const rejection = { code: "unreachable", message: "not yet", retry: true };
    const outcomes = [
      { room: "a", epoch: "r", offset: 8, recovered: false },
      { room: "b", error: rejection },
    ];
    script.receive(next, { type: "receipt", id, status: "joined", rooms: outcomes });
    assert.deepEqual(script.actions("emit").map(([, name, { stream, room }]) => [name, stream ?? room]), [
      ["gap", "room:a"],
      ["not_rejoined", "b"],
    ]);
    script.at(script.machine.deadline());
    assert.deepEqual(script.written()[0].rooms.map(({ room }) => room), ["b"]);
  });

  it("a room is rejoined from its position after an authorization timeout", () => {
    const script = scripted();
    const link = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 4 });
    script.actions("emit");
    script.receive(link, { type: "error", code: "unreachable", message: "no answer", retry: true, room: "a" });
    assert.deepEqual(script.actions("emit").map(([, name, { error }]) => [name, error.retry]), [["not_rejoined", true]]);
    script.at(script.machine.deadline());
    assert.deepEqual(script.written()[0].rooms, [{ room: "a", since: { epoch: "r", offset: 4 } }]);
  });

  for (const epoch of ["r", "0"]) it(`a room that was unavailable when joined reports a gap instead of replaying after a reconnect in epoch ${epoch}`, () => {
    const script = scripted();
    const first = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(first, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "0", offset: 0 });
    script.closed(first, 1006);
    script.at(script.machine.deadline());
    const { link } = script.located();
    script.welcome(link, { epoch: "e", offset: 0, recovered: true });
    const [{ id, rooms }] = script.written();
    assert.deepEqual(rooms, [{ room: "a" }]);
    script.receive(link, { type: "receipt", id, status: "joined", rooms: [{ room: "a", epoch, offset: 0 }] });
    assert.deepEqual(script.actions("emit"), [["emit", "gap", { stream: "room:a" }]]);
  });

  it("losing access to a room is reported, and the room is not rejoined", () => {
    const script = scripted();
    const link = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 0 });
    script.actions("emit");
    script.receive(link, { type: "error", code: "not_allowed", message: "no", retry: false, room: "a" });
    assert.deepEqual(script.actions("emit").map(([, name, { room, error }]) => [name, room, error.code]), [
      ["not_rejoined", "a", "not_allowed"],
    ]);
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    script.welcome(script.located().link, { epoch: "e", offset: 0, recovered: true });
    assert.deepEqual(script.written(), []);
  });

  it("a message sent with echo: false does not come back after a reconnect", () => {
    const script = scripted();
    const link = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 0 });
    void send(script, "mine", { to: { room: "a" }, noEchoRoom: "a" });
    script.closed(link, 1006);
    script.at(script.machine.deadline());
    const next = script.located().link;
    script.welcome(next, { epoch: "e", offset: 0, recovered: true });
    const { id } = script.written().find(({ type }) => type === "join");
    script.receive(next, { type: "receipt", id, status: "joined", rooms: [{ room: "a", epoch: "r", offset: 0 }] });
    // Another user may use the same message ID.
    const inRoom = { stream: "room:a", epoch: "r", id: "mine" };
    script.message(next, 1, { ...inRoom, from: "alice" });
    script.message(next, 2, { ...inRoom, from: "bob" });
    const items = script.actions("message").map(([, item]) => item);
    assert.deepEqual(items.map(({ message }) => message.from), ["bob"]);
    items.forEach(script.machine.onConsumed);
    assert.deepEqual(script.machine.roomPosition("a"), { epoch: "r", offset: 2 });
  });

  it("deduplication and echo suppression are scoped to a stream", () => {
    const script = scripted();
    const link = script.connect();
    for (const room of ["a", "b", "c"]) {
      void outcomeOf(script.machine.join(room));
      script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 0 });
    }
    void send(script, "m", { to: { room: "a" }, noEchoRoom: "a" });
    script.actions();
    for (const offset of [1, 2]) {
      for (const stream of ["room:a", "room:b", "room:c", "inbox", "everyone"]) {
        script.message(link, offset, { stream, from: "alice", id: "m" });
      }
    }
    const streams = script.actions("message").map(([, item]) => item.message.stream);
    assert.deepEqual(streams, ["room:b", "room:c", "inbox", "everyone"]);
  });

  it("no messages are delivered from a room after leaving it", () => {
    const script = scripted();
    const link = script.connect();
    void outcomeOf(script.machine.join("a"));
    script.receive(link, { type: "receipt", id: script.written()[0].id, status: "joined", epoch: "r", offset: 0 });
    script.message(link, 1, { stream: "room:a", epoch: "r" });
    const [[, item]] = script.actions("message");
    void outcomeOf(script.machine.leave("a"));
    assert.equal(item.dropped, true);
    script.message(link, 2, { stream: "room:a", epoch: "r" });
    assert.deepEqual(script.actions("message"), []);
  });
});

describe("calls", () => {
  const call = (script, id) => outcomeOf(script.machine.request({ type: "call", method: "pay", body: 1 }, { id, retryable: false }));

  it("a call is not retried after its connection is lost", async () => {
    const script = scripted();
    const link = script.connect();
    const outcome = call(script, "c");
    script.closed(link, 1006);
    const { code, retry, definite } = (await outcome).error;
    assert.deepEqual([code, retry, definite], ["unknown", false, false]);
  });

  it("calls survive consecutive redirects without a URL", async () => {
    const script = scripted();
    const first = script.connect();
    const outcome = call(script, "c1");
    let link = first;
    for (const id of ["c2", "c3"]) {
      script.receive(link, { type: "redirect", reason: "drain", after_ms: 0 });
      script.actions();
      void call(script, id);
      assert.deepEqual(script.written(), []);
      link = script.at(0).located().link;
      script.welcome(link);
      assert.deepEqual(script.written().map((frame) => frame.id), [id]);
    }
    script.at(5_000).receive(first, { type: "result", id: "c1", body: 2 });
    assert.equal((await outcome).reply.body, 2);
  });

  for (const isTimerLate of [false, true]) {
    it(`a call that cannot be sent fails and is never sent${isTimerLate ? ", even if the timer is late" : ""}`, async () => {
      const script = scripted({ connectTimeoutMs: 100_000 }).at(0);
      const { link } = script.located();
      const outcome = call(script, "c");
      assert.ok(script.machine.deadline() < 30_000);
      if (isTimerLate) script.now = 95_000;
      else script.at(script.machine.deadline());
      script.welcome(link);
      assert.deepEqual(script.written(), []);
      const { code, retry, definite } = (await outcome).error;
      assert.deepEqual([code, retry, definite], ["broken", true, true]);
    });
  }

  it("a call that takes 30 s succeeds, even if the client moves to another node", async () => {
    const script = scripted();
    const old = script.connect();
    const outcome = call(script, "c");
    script.receive(old, { type: "redirect", url: "ws://n3/ws?hop=1", reason: "moved", after_ms: 0 });
    const [[, link]] = script.at(0).actions("open");
    script.welcome(link);
    script.at(25_000).receive(link, { type: "pong" });
    assert.deepEqual(script.at(30_000).actions("close"), []);
    script.receive(old, { type: "result", id: "c", body: 2 });
    assert.equal((await outcome).reply.body, 2);
    assert.deepEqual(script.at(30_000).actions("close"), [["close", old]]);
  });

  it("a pending call does not hold up other requests after an overload", () => {
    const script = scripted();
    const link = script.connect();
    script.receive(link, { type: "error", code: "rate_limited", retry: true, retry_after_ms: 100 });
    void call(script, "c");
    void send(script, "m");
    assert.deepEqual(script.at(150).written().map(({ id }) => id), ["c", "m"]);
  });
});

describe("liveness", () => {
  it("the client pings when idle and reconnects if there is no response", () => {
    const script = scripted();
    const link = script.connect();
    assert.deepEqual(script.at(24_999).frames(), []);
    assert.deepEqual(script.at(25_000).frames(), [{ type: "ping" }]);
    script.now = 30_000;
    script.receive(link, { type: "pong" });
    script.at(54_999);
    assert.deepEqual(script.at(55_000).frames(), [{ type: "ping" }]);
    assert.deepEqual(script.at(64_999).actions("close"), []);
    assert.deepEqual(script.at(65_000).actions("close"), [["close", link, true]]);
    assert.ok(script.machine.deadline() < Infinity);
  });

  /**
   * Advances the clock without any traffic until the client drops the connection. Returns the
   * elapsed time.
   */
  function timeToDisconnect(script) {
    const start = script.now;
    while (script.machine.connections.current()) script.at(script.machine.deadline());
    script.actions();
    return script.now - start;
  }

  for (const [request, allowedMs] of [
    [{ type: "history", stream: "inbox" }, 65_536],
    [{ type: "rooms" }, 65_536],
    [{ type: "members", room: "a" }, 65_536],
    [{ type: "send", body: "x".repeat(800_000 - 34) }, 100_000],
  ]) {
    it(`a large ${request.type} gets extra time, but only on a link that was alive at its start`, () => {
      const silenceAfter = (...frames) => {
        const script = scripted();
        const link = script.connect();
        void outcomeOf(script.machine.request(request, { id: "r" }));
        assert.deepEqual(script.frames().map(({ type }) => type), ["ping", request.type]);
        for (const frame of frames) script.receive(link, frame);
        return timeToDisconnect(script);
      };
      assert.equal(silenceAfter(), 35_000);
      assert.equal(silenceAfter({ type: "pong" }), allowedMs);
      assert.equal(silenceAfter({ type: "pong" }, { type: "receipt", id: "r" }), 35_000);
    });
  }

  it("each consecutive timeout doubles the allowed silence until a ping succeeds", () => {
    const script = scripted();
    const reconnect = () => script.at(script.machine.deadline()).connect();
    const silences = Array.from({ length: 6 }, () => reconnect() && timeToDisconnect(script) / 35_000);
    assert.deepEqual(silences, [1, 2, 4, 8, 16, 16]);
    const link = reconnect();
    assert.deepEqual(script.at(script.now + 5_000).frames(), [{ type: "ping" }]);
    script.receive(link, { type: "pong" });
    assert.equal(timeToDisconnect(script), 35_000);
  });

  it("a client that reads a backlog pings every 5 s, so that the node keeps the connection", () => {
    const script = scripted();
    const link = script.connect();
    const pingedAt = [];
    for (let second = 1; second <= 20; second += 1) {
      script.message(link, undefined, { id: `m${second}`, body: "x".repeat(10_000) });
      if (script.at(second * 1000).frames().length) pingedAt.push(second);
    }
    assert.deepEqual(pingedAt, [5, 10, 15, 20]);
  });

  for (const [silent, other] of [["n1:1", "n2:2"], ["n2:2", "n1:1"]]) {
    it(`the client tries ${other} first after abandoning the unresponsive ${silent}`, () => {
      const script = scripted({ url: ["ws://n1:1", "ws://n2:2"] }).at(0);
      const [[, link]] = script.actions("locate");
      script.machine.connections.located(link, `ws://${silent}/ws`);
      script.welcome(link);
      script.at(25_000).at(35_000).at(36_000);
      assert.deepEqual(script.actions("locate").map(([, attempt]) => attempt.host), [other]);
    });
  }

  it("when the network returns, the client pings immediately and shortens its backoff", () => {
    const script = scripted();
    const link = script.connect();
    script.machine.connections.wake();
    assert.deepEqual(script.at(0).frames(), [{ type: "ping" }]);
    script.closed(link, 1006);
    for (let attempts = 0; attempts < 6; attempts += 1) {
      script.at(script.machine.deadline());
      const [[, attempt]] = script.actions("locate");
      script.machine.connections.located(attempt);
      script.closed(attempt, 1006);
    }
    assert.ok(script.machine.deadline() - script.now > 10_000);
    script.machine.connections.wake();
    assert.ok(script.machine.deadline() - script.now <= 1_000);
  });
});

describe("a client that is logged in as another user", () => {
  for (const [who, user, position] of [["an anonymous client", "~anon-a", {}], ["a user", "a", { epoch: "e", offset: 0 }]]) {
    it(`does not retry messages from ${who} as another user`, async () => {
      const script = scripted({ user: undefined, token: "t", resume: { epoch: "e", offset: 0 } }).at(0);
      const { link } = script.located();
      script.welcome(link, { user, ...position });
      const sent = send(script, "m1");
      script.closed(link, 4401);
      script.actions();
      script.at(script.machine.deadline());
      script.welcome(script.located().link, { user: "b" });
      const done = script.actions();
      assert.ok(!done.some(([kind]) => kind === "write"));
      assert.equal(done.some(([, event]) => event === "closed"), "epoch" in position);
      assert.equal((await sent).error.code, "unknown");
    });
  }
});
