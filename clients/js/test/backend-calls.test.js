// The calls of ringpost/backend and their repeats, at a real node.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, describe, it } from "node:test";

import { RingpostError, createBackend } from "ringpost/backend";
import { backendOf, bodiesIn, folderWith, loseAnswer, serve } from "./support/backend.js";
import { numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

const apiKey = "a-key-for-the-tests\n";
const message = (room, body, more) => ({ from: "shop", to: { room }, body, ...more });
const failed = (code, more) => ({ status: "failed", error: { code, message: "no", retry: true, ...more } });

/** Returns an `intercept` that rejects the first message with this body, and passes on all others. */
function rejectOnce(body, code) {
  let isArmed = true;
  return async ({ json }, pass) => {
    const index = isArmed ? json.findIndex((message) => message.body === body) : -1;
    if (index < 0) return pass();
    isArmed = false;
    const receipts = await (await pass({ body: JSON.stringify(json.toSpliced(index, 1)) })).json();
    return Response.json(receipts.toSpliced(index, 0, failed(code, { retry: code !== "too_large" })));
  };
}

describe("a backend", { skip: withoutCluster }, () => {
  let cluster, plain;
  const backendWith = (options) => backendOf(cluster.nodes, { apiKey, ...options });
  before(async () => {
    cluster = await Cluster.start(1);
    plain = backendWith();
  });
  after(() => cluster?.stop());

  it("has each operation of the OpenAPI document, with its method, path and Idempotency-Key", async () => {
    const { paths } = JSON.parse(readFileSync(new URL("../../../api/openapi.json", import.meta.url)));
    const bodies = {
      send: message("room", 1),
      addMember: { rights: "r" },
      updateMembers: { add: ["ann"] },
      patchPrefs: { alerts: "none" },
      patchRoomData: { title: "T" },
      setLogFilter: { filter: "info" },
      // The step `begin` of the backup 1.
      restore: Uint8Array.of(9, 1, 0, 0, 0, 0, 0, 0, 0, 18, 0),
    };
    const queries = { tail: { room: "room" }, removeNode: { dry_run: true } };
    const uncovered = new Set(Object.keys(createBackend({ nodes: "http://unused" })));
    for (const [path, methods] of Object.entries(paths)) {
      for (const [method, { operationId: id, parameters = [], requestBody, responses }] of Object.entries(methods)) {
        assert.ok(uncovered.delete(id), `${id} is missing`);
        await plain.addMember("room", "user");
        const [backend, end] = [backendWith(), new AbortController()];
        const names = parameters.filter((parameter) => parameter.in === "path").map(({ name }) => name);
        const body = requestBody ? [bodies[id]] : [];
        const call = backend[id](...names, ...body, { ...queries[id], signal: end.signal });
        if (id === "restore") await assert.rejects(call, { code: "not_allowed" }, "the cluster is not empty");
        else if (id === "backup") assert.ok((await call) instanceof Uint8Array);
        else assert.equal(typeof (await call), "text/plain" in responses[200].content ? "string" : "object", id);
        end.abort();
        const [sent] = backend.requests;
        assert.equal(`${sent.method.toLowerCase()} ${sent.url.pathname}`, `${method} ${path.replace(/[{}]/g, "")}`);
        const isKeyed = parameters.some(({ name }) => name === "Idempotency-Key");
        assert.equal(sent.headers.has("idempotency-key"), isKeyed, id);
      }
    }
    assert.deepEqual([...uncovered], ["pipe"]);
  });

  it("carries odd names in paths and queries", async () => {
    for (const name of ["a/b", "../x", "a b+c", "?x=1&y#z", "%2e", "...", "\\", "ü😀", "$&{user}"]) {
      assert.deepEqual(await plain.addMember(name, name), { room: name, user: name, member: true });
      await plain.send(message(name, 1, { from: name, id: "m" }));
      const page = await plain.getRoomMessages(name, { around_from: name, around_id: "m", limit: undefined });
      assert.equal(page.messages[0].from, name);
    }
  });

  it("makes no request with a name that would change the path", async () => {
    const backend = backendWith();
    for (const name of [".", "..", "", undefined, "\ud800"]) {
      await assert.rejects(backend.clearInbox(name), { code: "bad_request" });
    }
    assert.deepEqual(backend.requests, []);
  });

  it("reports a lasting error at once", async () => {
    await plain.send(message("errors", "", { id: "m", open: true }));
    await plain.send(message("errors", undefined, { type: "cancel", target: "m" }));
    const backend = backendWith();
    const append = message("errors", undefined, { type: "append", target: "m", text: "x" });
    await assert.rejects(backend.send(append), { code: "closed", state: "cancelled", retry: false, definite: true });
    await assert.rejects(backend.getRoomData("nobody's"), RingpostError);
    await assert.rejects(backend.clearRoom("errors", { id: "m" }), { code: "bad_request" });
    await assert.rejects(backend.send({ from: "a", to: { user: "away" }, body: 1, qos: 0 }), { code: "offline" });
    assert.equal(backend.requests.length, 4);
  });

  it("shows its key", async (test) => {
    const folder = folderWith({ keys: apiKey });
    // A cluster of the tests shows no key while it starts.
    const pass = fetch;
    const headers = { authorization: `Bearer ${apiKey.trim()}` };
    const { mock } = test.mock.method(globalThis, "fetch", (url, init) => pass(url, { ...init, headers }));
    const locked = await Cluster.start(1, ["--api-keys-file", `${folder}/keys`]);
    test.after(() => locked.stop());
    mock.restore();
    assert.equal((await backendOf(locked.nodes, { apiKey }).cluster()).node, "n1");
    await assert.rejects(backendOf(locked.nodes, { apiKey: "wrong" }).cluster(), { code: "unauthorized" });
  });

  it("repeats a message under its id when the answer is lost, but none with qos 0", async () => {
    const intercept = ({ number }, pass) => (number === 0 ? loseAnswer(pass) : pass());
    assert.equal((await backendWith({ intercept }).send(message("lost", 1))).duplicate, true);
    assert.deepEqual(await bodiesIn(plain, "lost"), [1]);
    const transient = backendWith({ intercept }).send(message("lost", 2, { qos: 0 }));
    await assert.rejects(transient, { code: "unknown", definite: false });
  });

  it("removes nothing newer when it repeats a removal", async () => {
    await plain.send(message("cleared", "old"));
    const intercept = ({ number }, pass) =>
      number === 0 ? loseAnswer(pass).finally(() => plain.send(message("cleared", "new"))) : pass();
    await backendWith({ intercept }).clearRoom("cleared");
    assert.deepEqual(await bodiesIn(plain, "cleared"), ["new"]);
  });

  it("repeats only the failed message of a list, after its time, and lets none overtake it", async () => {
    const backend = backendWith({
      async intercept({ number, json }, pass) {
        if (number > 0) return pass();
        const others = await (await pass({ body: JSON.stringify(json.slice(1)) })).json();
        return Response.json([failed("rate_limited", { retry_after_ms: 500 }), ...others]);
      },
    });
    const receipts = await backend.send([
      message("list", 1, { id: "a" }),
      message("list", 2, { id: "b" }),
      { from: "shop", to: { users: ["ann", "", "cy"] }, id: "c", body: 3 },
    ]);
    const outcomes = receipts.map(({ id, status, error }) => `${id} ${error?.code ?? status}`);
    assert.deepEqual(outcomes, ["a accepted", "b accepted", "c accepted", "c bad_request", "c accepted"]);
    assert.deepEqual(await bodiesIn(plain, "list"), [1, 2]);
    const [first, second] = backend.requests;
    assert.deepEqual(second.json.map(({ id }) => id), ["a"]);
    assert.ok(second.at - first.at >= 500);
  });

  for (const rejected of [undefined, 0, 2]) {
    it(`keeps a list with several senders in order per recipient, retrying ${rejected ?? "nothing"}`, async () => {
      const rooms = ["a", "b"].map((name) => `dialogue-${rejected}-${name}`);
      const senders = ["carol", "carol", "agent", "carol", "agent"];
      const list = rooms.flatMap((room) => senders.map((from, body) => message(room, body, { from })));
      const backend = backendWith({ intercept: rejectOnce(rejected, "rate_limited") });
      await backend.send(list);
      for (const room of rooms) assert.deepEqual(await bodiesIn(plain, room), numbers(5));
      assert.equal(backend.requests.length, rejected === undefined ? 5 : 6, "recipients share requests");
    });
  }

  for (const [code, later, stored] of [["inbox_full", "inbox_full", [0]], ["too_large", "accepted", [0, 2, 3]]]) {
    it(`reports ${later} for the messages behind one that fails with ${code}`, async () => {
      const list = [...numbers(4).map((body) => message(code, body)), ...[4, 5, 6].map((body) => message("free", body))];
      const receipts = await backendWith({ intercept: rejectOnce(1, code) }).send(list);
      const outcomes = receipts.map(({ status, error }) => error?.code ?? status);
      assert.deepEqual(outcomes, ["accepted", code, later, later, "accepted", "accepted", "accepted"]);
      assert.deepEqual(await bodiesIn(plain, code), stored);
    });
  }

  it("tells what is sent, perhaps sent and not sent when a list runs out of time", async () => {
    const overloaded = () => Response.json([failed("rate_limited", { retry_after_ms: 600_000 })]);
    const intercept = ({ number }, pass) => [pass, () => loseAnswer(pass), overloaded][number]();
    const receipts = await backendWith({ intercept }).send(numbers(3).map((body) => message("late", body)));
    const outcomes = receipts.map(({ status, error }) => error?.code ?? status);
    assert.deepEqual(outcomes, ["accepted", "unknown", "unreachable"]);
  });

  it("waits for the Retry-After of a proxy, and then stays with the next node", async (test) => {
    const proxy = await serve(test, (_, response) => response.writeHead(503, { "retry-after": "1" }).end("<html>"));
    const backend = backendOf([proxy, ...cluster.nodes]);
    await Promise.all([backend.cluster(), backend.cluster()]);
    await backend.cluster();
    const atProxy = backend.requests.map(({ url }) => url.host === proxy.adminAddress);
    assert.deepEqual(atProxy, [true, true, false, false, false]);
    assert.ok(backend.requests[2].at - backend.requests[0].at >= 1000);
  });

  it("does not repeat a slow change while its node is alive", async () => {
    const checks = () => backend.requests.filter(({ url }) => url.pathname === "/healthz").length;
    const intercept = ({ number }, pass) =>
      number > 0 ? pass() : until("two checks", () => checks() > 1).then(() => pass());
    const backend = backendWith({ intercept, attemptTimeoutMs: 3000 });
    await backend.addMember("slow", "ann");
    assert.equal(backend.requests.filter(({ method }) => method === "PUT").length, 1);
  });

  it("gives up an answer that stalls, by its own time or by that of a signal, and leaves that node", async (test) => {
    const stalling = await serve(test, (_, response) => response.write("{"));
    const backend = backendOf([stalling, stalling, ...cluster.nodes], { attemptTimeoutMs: 600_000 });
    await assert.rejects(within("the end", backend.compact({ timeoutMs: 200 })), { code: "unknown", definite: false });
    await assert.rejects(backend.cluster({ signal: AbortSignal.timeout(200) }), { name: "TimeoutError" });
    await within("the third node answers", backend.cluster());
  });

  it("can be aborted while it waits for a repeat", async () => {
    const intercept = () => Response.json([failed("rate_limited", { retry_after_ms: 30_000 })]);
    const backend = backendWith({ intercept });
    const sending = backend.send(message("r", 1), { signal: AbortSignal.timeout(100) });
    await assert.rejects(within("the end", sending), { name: "TimeoutError" });
  });

  it("follows a room until it is aborted", async () => {
    const end = new AbortController();
    const tail = await plain.tail({ room: "watched", signal: end.signal });
    let first;
    tail.next().then(({ value }) => (first = value));
    await until("an event", () => plain.send(message("watched", 1)).then(() => first));
    assert.equal(first.from, "shop");
    end.abort();
    await assert.rejects(Array.fromAsync(tail), { name: "AbortError" });
  });
});

it("invalid options are refused at once", () => {
  for (const nodes of [undefined, [], "localhost:7201", "ws://a", "http://u:secret@a", "http://a?x"]) {
    assert.throws(() => createBackend({ nodes }), { code: "bad_url" });
  }
  for (const options of [{ attemptTimeoutMs: 2000 }, { timeoutMs: NaN }, { apiKey: "two\nkeys" }]) {
    assert.throws(() => createBackend({ nodes: "http://a", ...options }), { code: "bad_request" });
  }
});
