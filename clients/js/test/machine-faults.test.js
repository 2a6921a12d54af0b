// The state machine when attempts fail.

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

/** Waits for the next connection and welcomes the client. */
function reconnect(script, welcome = {}) {
  script.at(script.machine.deadline());
  const { link } = script.located();
  script.welcome(link, welcome);
  return link;
}

/** Tells the client to move. Returns the new connection, which is not welcomed yet. */
function moving(script, link) {
  script.said(link, { type: "redirect", url: "ws://n3:3/ws?hop=1", reason: "moved", after_ms: 0 });
  script.at(script.now);
  const [[, next]] = script.done("open");
  return next;
}

describe("the outcome of a send", () => {
  it("is not definite if only the second attempt fails", async () => {
    const script = scripted();
    const first = script.connect();
    const [repeated, late] = [send(script, "repeated"), send(script, "late")];
    script.closed(first, 1006);
    const once = send(script, "once");
    const next = reconnect(script);
    for (const id of ["repeated", "once"]) script.said(next, receipt(id, "unreachable"));
    const { error } = await repeated;
    assert.deepEqual([error.code, error.retry, error.definite], ["unreachable", true, false]);
    assert.equal((await once).error.definite, true);
    script.said(next, receipt("late"));
    assert.equal((await late).reply.status, "accepted");
  });

  it("is unknown for a change that the device has slept on, while a message is repeated", async () => {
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

  it("is that of the new connection after a move, not a failure on the old one", async () => {
    const script = scripted();
    const old = script.connect();
    const [kept, fleeting] = [send(script, "kept"), send(script, "fleeting", { repeatable: false })];
    const link = moving(script, old);
    script.welcome(link);
    script.said(old, receipt("kept", "rate_limited"));
    script.said(old, receipt("fleeting", "offline"));
    script.said(link, receipt("kept"));
    assert.equal((await kept).reply?.status, "accepted");
    assert.equal((await fleeting).error.definite, true);
  });
});

describe("waiting", () => {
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

  it("is also random before a room is requested again", async () => {
    const waits = [0, 0.5, 1].map((random) => {
      const script = scripted();
      const link = script.connect();
      void outcomeOf(script.machine.join("lobby"));
      script.said(link, { ...receipt(script.written()[0].id), status: "joined", epoch: "r", offset: 0 });
      script.closed(link, 1006);
      const next = reconnect(script);
      const { id } = script.written().find(({ type }) => type === "join");
      script.random = random;
      script.said(next, receipt(id, "unreachable"));
      const first = script.machine.deadline() - script.now;
      script.at(script.machine.deadline());
      script.said(next, receipt(script.written().find(({ type }) => type === "join").id, "unreachable"));
      return [first, script.machine.deadline() - script.now];
    });
    assert.deepEqual(waits, [[100, 100], [100, 150], [100, 200]]);
  });

  it("after a failed move ends early when the connection breaks", () => {
    const script = scripted({ backoffFirstMs: 30_000 });
    const old = script.connect();
    script.closed(moving(script, old), 1013);
    script.closed(script.at(script.now).located().link, 1013);
    // The next attempt would come after 30 s. The ping is due earlier.
    assert.equal(script.machine.deadline(), 25_000);
    script.random = 0;
    script.closed(old, 1006);
    assert.equal(script.machine.deadline(), 20);
  });
});

describe("a /locate without an answer", () => {
  it("makes the client connect without it", () => {
    const script = scripted({ connectTimeoutMs: 500 }).at(0);
    assert.equal(script.done("locate").length, 1);
    script.at(500);
    const [[, , url, given]] = script.done("open");
    assert.deepEqual([url, given], ["ws://n1:1/ws?user=alice&redirect=frame", true]);
    // The next attempt uses /locate again.
    script.at(1_000);
    assert.equal(script.at(script.machine.deadline()).done("locate").length, 1);
  });
});

describe("a client that does not follow redirects", () => {
  it("asks /locate only to learn whether it is refused", () => {
    const script = scripted({ followRedirects: false }).at(0);
    const { link, url } = script.located();
    assert.equal(url, "ws://n1:1/ws?user=alice&redirect=never");
    script.closed(link, 1006);
    const next = script.at(script.machine.deadline()).located();
    assert.equal(next.url, "ws://n1:1/ws?user=alice&redirect=never");
  });
});

describe("lists of subscriptions after a reconnect", () => {
  /** Subscribes to 100 users on a node that accepts 30 in a list, and reconnects. */
  function watching() {
    const script = scripted();
    const link = script.connect();
    const users = Array.from({ length: 100 }, (_, number) => `u${number}`);
    for (const part of [users.slice(0, 30), users.slice(30, 60), users.slice(60, 90), users.slice(90)]) {
      void script.machine.presence({ users: part }, true);
      answer(script, link, script.written()[0]);
    }
    script.closed(link, 1006);
    return { script, users, link: reconnect(script) };
  }

  function answer(script, link, { id, users }) {
    const online = Object.fromEntries(users.map((user) => [user, false]));
    script.said(link, { type: "presence", id, online });
  }

  it("are requested again if the node ends one temporarily, and forgotten if it ends one for good", () => {
    const { script, link } = watching();
    answer(script, link, script.written()[0]);
    const end = (user, code, retry) => script.said(link, { type: "error", code, message: "no", retry, presence: { user } });
    end("u1", "unreachable", true);
    end("u2", "not_allowed", false);
    assert.deepEqual(script.done("tell").map(([, name, { retry }]) => [name, retry]), [["error", true], ["error", false]]);
    // A plain question is no subscription.
    void script.machine.presence({ users: ["u1"] });
    answer(script, link, script.written()[0]);
    const [{ id, users, subscribe }] = script.at(script.machine.deadline()).written();
    assert.deepEqual([users, subscribe], [["u1"], true]);
    script.said(link, { type: "presence", id, online: { u1: true } });
    assert.deepEqual(script.done("tell").map(([, ...event]) => event), [["presence_change", { user: "u1", online: true }]]);
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [99]);
  });

  it("are halved until the node accepts them", () => {
    const { script, users, link } = watching();
    const taken = [];
    for (let asked = script.written(); asked.length; asked = script.at(script.now).written()) {
      for (const request of asked.filter(({ type }) => type === "presence")) {
        if (request.users.length > 30) {
          script.said(link, { ...receipt(request.id, "too_large"), error: { code: "too_large", message: "no", retry: false } });
        } else {
          taken.push(...request.users);
          answer(script, link, request);
        }
      }
    }
    assert.deepEqual(taken.sort(), users.sort());
    // On the next connection the lists have that size from the start.
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [25, 25, 25, 25]);
  });

  it("are split if they contain a forbidden user, and only that user is dropped", () => {
    const { script, link } = watching();
    const refuse = ({ id }) =>
      script.said(link, { ...receipt(id, "not_allowed"), error: { code: "not_allowed", message: "no", retry: false } });
    refuse(script.written()[0]);
    assert.deepEqual(script.done("tell"), []);
    const requests = script.at(script.now).written();
    assert.equal(requests.length, 100);
    for (const request of requests) (request.users[0] === "u7" ? refuse : (it) => answer(script, link, it))(request);
    const [[, name, error], ...more] = script.done("tell");
    assert.deepEqual([name, error.code, error.message, more], ["error", "not_allowed", "u7: no", []]);
    script.closed(link, 1006);
    reconnect(script);
    assert.deepEqual(script.written().map(({ users }) => users.length), [99]);
  });
});

describe("skipped messages", () => {
  it("come again, even if a move fails after the program has caught up", () => {
    const script = scripted({ bufferMax: 4 });
    const old = script.connect();
    for (let offset = 1; offset <= 6; offset += 1) script.message(old, offset);
    const items = script.done("message").map(([, item]) => item);
    const trial = moving(script, old);
    for (const item of items) script.machine.taken(item);
    assert.deepEqual(script.done("close"), []);
    script.closed(trial, 1006);
    const done = script.at(script.now).done();
    assert.deepEqual(done.find(([name]) => name === "close"), ["close", old]);
    const [, link] = done.find(([name]) => name === "locate");
    script.machine.connections.located(link, "ws://n2:2/ws?hop=1");
    assert.match(script.done("open")[0][2], /epoch=e&offset=4$/);
  });
});

describe("closing", () => {
  it("ends the client at once if nothing is pending", () => {
    const script = scripted();
    script.connect();
    script.now = 7;
    script.machine.close();
    assert.equal(script.machine.deadline(), 7);
    assert.equal(script.at(7).done("end").length, 1);
  });
});
