// Tests the client state machine when connection attempts and requests fail.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { scripted } from "./support/fakes.js";

const outcomeOf = (promise) => promise.then((reply) => ({ reply }), (error) => ({ error }));
const send = (script, id, options = {}) =>
  outcomeOf(script.machine.request({ type: "send", to: { user: "bob" }, body: id }, { id, ...options }));
const receipt = (id, code) => ({
  ...{ type: "receipt", id, status: code ? "failed" : "accepted" },
  ...(code && { error: { code, message: "no", retry: true } }),
});

/** Advances to the next connection attempt and completes its handshake. */
function reconnect(script, welcome = {}) {
  script.at(script.machine.deadline());
  const { link } = script.located();
  script.welcome(link, welcome);
  return link;
}

/** Redirects the client. Returns the new link, which has not received its welcome yet. */
function redirect(script, link) {
  script.receive(link, { type: "redirect", url: "ws://n3:3/ws?hop=1", reason: "moved", after_ms: 0 });
  script.at(script.now);
  const [[, next]] = script.actions("open");
  return next;
}

describe("the outcome of a send", () => {
  it("is not definite if the first attempt may have succeeded and the retry fails", async () => {
    const script = scripted();
    const first = script.connect();
    const [repeated, late] = [send(script, "repeated"), send(script, "late")];
    script.closed(first, 1006);
    const once = send(script, "once");
    const next = reconnect(script);
    for (const id of ["repeated", "once"]) script.receive(next, receipt(id, "unreachable"));
    const { error } = await repeated;
    assert.deepEqual([error.code, error.retry, error.definite], ["unreachable", true, false]);
    assert.equal((await once).error.definite, true);
    script.receive(next, receipt("late"));
    assert.equal((await late).reply.status, "accepted");
  });

  it("is unknown for a change after sleeping past the deduplication window, while messages are retried", async () => {
    const script = scripted();
    const first = script.connect();
    const edit = (id) => outcomeOf(script.machine.request({ type: "edit", to: { user: "bob" }, target: "m", body: id }, { id }));
    const old = edit("old");
    send(script, "message");
    script.slept += 5000;
    edit("recent");
    script.closed(first, 1006);
    edit("unsent");
    script.slept += 600_000 - 5000;
    reconnect(script, { dedupe_window_ms: 600_000 });
    assert.deepEqual(script.written().map(({ id }) => id), ["message", "recent", "unsent"]);
    const { error } = await old;
    assert.deepEqual([error.code, error.retry, error.definite], ["unknown", false, false]);
  });

  it("is not definite if the message is too long for the second connection", async () => {
    const script = scripted();
    const first = script.connect();
    const long = send(script, "x".repeat(60));
    script.closed(first, 1006);
    reconnect(script, { max_message_bytes: 50 });
    const { error } = await long;
    assert.deepEqual([error.code, error.definite], ["too_large", false]);
  });

  it("comes from the new connection after a redirect, ignoring failures on the old one", async () => {
    const script = scripted();
    const old = script.connect();
    const [kept, transient] = [send(script, "kept"), send(script, "fleeting", { retryable: false })];
    const link = redirect(script, old);
    script.welcome(link);
    script.receive(old, receipt("kept", "rate_limited"));
    script.receive(old, receipt("fleeting", "offline"));
    script.receive(link, receipt("kept"));
    assert.equal((await kept).reply?.status, "accepted");
    assert.equal((await transient).error.definite, true);
  });
});

describe("backoff", () => {
  it("is random between the minimum and the maximum", () => {
    const waits = [0, 0.25, 0.5, 1].map((random) => {
      const script = scripted({ backoffMinMs: 20, backoffFirstMs: 1_020 });
      const link = script.connect();
      script.random = random;
      script.closed(link, 1006);
      return script.machine.deadline();
    });
    assert.deepEqual(waits, [20, 270, 520, 1_020]);
  });

  it("is also randomized when rejoining a room", async () => {
    const waits = [0, 0.5, 1].map((random) => {
      const script = scripted();
      const link = script.connect();
      void outcomeOf(script.machine.join("lobby"));
      script.receive(link, { ...receipt(script.written()[0].id), status: "joined", epoch: "r", offset: 0 });
      script.closed(link, 1006);
      const next = reconnect(script);
      const { id } = script.written().find(({ type }) => type === "join");
      script.random = random;
      script.receive(next, receipt(id, "unreachable"));
      const first = script.machine.deadline() - script.now;
      script.at(script.machine.deadline());
      script.receive(next, receipt(script.written().find(({ type }) => type === "join").id, "unreachable"));
      return [first, script.machine.deadline() - script.now];
    });
    assert.deepEqual(waits, [[100, 100], [100, 150], [100, 200]]);
  });

  it("after a failed redirect is cut short when the old connection drops", () => {
    const script = scripted({ backoffFirstMs: 30_000 });
    const old = script.connect();
    script.closed(redirect(script, old), 1013);
    script.closed(script.at(script.now).located().link, 1013);
    // The next attempt is 30 s away, so the ping is the earliest deadline.
    assert.equal(script.machine.deadline(), 25_000);
    script.random = 0;
    script.closed(old, 1006);
    assert.equal(script.machine.deadline(), 20);
  });
});

describe("a /locate timeout", () => {
  it("makes the client connect directly", () => {
    const script = scripted({ connectTimeoutMs: 500 }).at(0);
    assert.equal(script.actions("locate").length, 1);
    script.at(500);
    const [[, , url, given]] = script.actions("open");
    assert.deepEqual([url, given], ["ws://n1:1/ws?user=alice&redirect=frame", true]);
    // The next attempt uses /locate again.
    script.at(1_000);
    assert.equal(script.at(script.machine.deadline()).actions("locate").length, 1);
  });
});

describe("a client that does not follow redirects", () => {
  it("calls /locate only to detect a rejection", () => {
    const script = scripted({ followRedirects: false }).at(0);
    const { link, url } = script.located();
    assert.equal(url, "ws://n1:1/ws?user=alice&redirect=never");
    script.closed(link, 1006);
    const next = script.at(script.machine.deadline()).located();
    assert.equal(next.url, "ws://n1:1/ws?user=alice&redirect=never");
  });
});

describe("presence subscriptions after a reconnect", () => {
  /** Subscribes to 100 users, at most 30 per request, and then reconnects. */
  function subscribed() {
    const script = scripted();
    const link = script.connect();
    const users = Array.from({ length: 100 }, (_, number) => `u${number}`);
    for (const part of [users.slice(0, 30), users.slice(30, 60), users.slice(60, 90), users.slice(90)]) {
      void script.machine.presence({ users: part }, true);
      respond(script, link, script.written()[0]);
    }
    script.closed(link, 1006);
    return { script, users, link: reconnect(script) };
  }

  function respond(script, link, { id, users }) {
    const online = Object.fromEntries(users.map((user) => [user, false]));
    script.receive(link, { type: "presence", id, online });
  }

  it("are renewed after a temporary error and dropped after a permanent one", () => {
    const { script, link } = subscribed();
    respond(script, link, script.written()[0]);
    const end = (user, code, retry) => script.receive(link, { type: "error", code, message: "no", retry, presence: { user } });
    end("u1", "unreachable", true);
    end("u2", "not_allowed", false);
    assert.deepEqual(script.actions("emit").map(([, name, { retry }]) => [name, retry]), [["error", true], ["error", false]]);
    // A one-off presence query does not renew the subscription.
    void script.machine.presence({ users: ["u1"] });
    respond(script, link, script.written()[0]);
    const [{ id, users, subscribe }] = script.at(script.machine.deadline()).written();
    assert.deepEqual([users, subscribe], [["u1"], true]);
    script.receive(link, { type: "presence", id, online: { u1: true } });
    assert.deepEqual(script.actions("emit").map(([, ...event]) => event), [["presence_change", { user: "u1", online: true }]]);
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [99]);
  });

  it("are sent in ever smaller batches until the node accepts them", () => {
    const { script, users, link } = subscribed();
    const taken = [];
    for (let requests = script.written(); requests.length; requests = script.at(script.now).written()) {
      for (const request of requests.filter(({ type }) => type === "presence")) {
        if (request.users.length > 30) {
          script.receive(link, { ...receipt(request.id, "too_large"), error: { code: "too_large", message: "no", retry: false } });
        } else {
          taken.push(...request.users);
          respond(script, link, request);
        }
      }
    }
    assert.deepEqual(taken.sort(), users.sort());
    // The next connection starts with the reduced batch size.
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [25, 25, 25, 25]);
  });

  it("are split if they contain a forbidden user, and only that user is dropped", () => {
    const { script, link } = subscribed();
    const reject = ({ id }) =>
      script.receive(link, { ...receipt(id, "not_allowed"), error: { code: "not_allowed", message: "no", retry: false } });
    reject(script.written()[0]);
    assert.deepEqual(script.actions("emit"), []);
    const requests = script.at(script.now).written();
    assert.equal(requests.length, 100);
    for (const request of requests) (request.users[0] === "u7" ? reject : (it) => respond(script, link, it))(request);
    const [[, name, error], ...more] = script.actions("emit");
    assert.deepEqual([name, error.code, error.message, more], ["error", "not_allowed", "u7: no", []]);
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [99]);
  });
});

describe("skipped messages", () => {
  it("are redelivered, even if a redirect fails after the application has caught up", () => {
    const script = scripted({ bufferMax: 4 });
    const old = script.connect();
    for (let offset = 1; offset <= 6; offset += 1) script.message(old, offset);
    const items = script.actions("message").map(([, item]) => item);
    const attempt = redirect(script, old);
    for (const item of items) script.machine.onConsumed(item);
    assert.deepEqual(script.actions("close"), []);
    script.closed(attempt, 1006);
    const done = script.at(script.now).actions();
    assert.deepEqual(done.find(([name]) => name === "close"), ["close", old]);
    const [, link] = done.find(([name]) => name === "locate");
    script.machine.connections.located(link, "ws://n2:2/ws?hop=1");
    assert.match(script.actions("open")[0][2], /epoch=e&offset=4$/);
  });
});

describe("closing", () => {
  it("completes immediately if nothing is pending", () => {
    const script = scripted();
    script.connect();
    script.now = 7;
    script.machine.close();
    assert.equal(script.machine.deadline(), 7);
    assert.equal(script.at(7).actions("end").length, 1);
  });
});
