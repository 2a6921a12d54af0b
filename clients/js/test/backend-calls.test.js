// Tests the requests and retry behavior of `ringpost/backend` against a real node.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, describe, it } from "node:test";

import { RingpostError, createBackend } from "ringpost/backend";
import { backendOf, bodiesIn, folderWith, loseResponse, serve } from "./support/backend.js";
import { numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

const apiKey = "a-key-for-the-tests\n";
const message = (room, body, more) => ({ from: "shop", to: { room }, body, ...more });
const failed = (code, more) => ({ status: "failed", error: { code, message: "no", retry: true, ...more } });

/**
 * Returns an `intercept` hook that rejects the first message with `body` as a node does, and
 * forwards everything else.
 */
function rejectOnce(body, code) {
  let isArmed = true;
  return async ({ json, url }, forward) => {
    const index = isArmed ? json.findIndex((message) => message.body === body) : -1;
    if (index < 0) return forward();
    isArmed = false;
    const retry = code !== "too_large";
    const holdsBack = retry && url.searchParams.has("ordered");
    const isRejected = ({ to }, at) => at === index || (holdsBack && at > index && to.room === json[index].to.room);
    const others = json.filter((message, at) => !isRejected(message, at));
    const receipts = await (await forward({ body: JSON.stringify(others) })).json();
    return Response.json(json.map((message, at) => (isRejected(message, at) ? failed(code, { retry }) : receipts.shift())));
  };
}

describe("the backend client", { skip: withoutCluster }, () => {
  let cluster, plain;
  const backendWith = (options) => backendOf(cluster.nodes, { apiKey, ...options });
  before(async () => {
    cluster = await Cluster.start(1);
    plain = backendWith();
  });
  after(() => cluster?.stop());

  it("implements every OpenAPI operation with the right method, path and Idempotency-Key", async () => {
    const { paths } = JSON.parse(readFileSync(new URL("../../../docs/api/openapi.json", import.meta.url)));
    const bodies = {
      send: message("room", 1),
      addMember: { permissions: "r" },
      updateMembers: { add: ["ann"] },
      patchPrefs: { alerts: "none" },
      patchRoomData: { title: "T" },
      setLogFilter: { filter: "info" },
      // The encoded `begin` step of backup 1.
      restore: Uint8Array.of(9, 1, 0, 0, 0, 0, 0, 0, 0, 18, 0),
    };
    const queries = { tail: { room: "room" }, removeNode: { dry_run: true } };
    const uncovered = new Set(Object.keys(createBackend({ nodes: "http://unused" })));
    for (const [path, methods] of Object.entries(paths)) {
      for (const [method, { operationId: id, parameters = [], requestBody, responses }] of Object.entries(methods)) {
        assert.ok(uncovered.delete(id), `${id} is missing`);
        await plain.addMember("room", "user");
        const [backend, controller] = [backendWith(), new AbortController()];
        const names = parameters.filter((parameter) => parameter.in === "path").map(({ name }) => name);
        const body = requestBody ? [bodies[id]] : [];
        const call = backend[id](...names, ...body, { ...queries[id], signal: controller.signal });
        if (id === "restore") await assert.rejects(call, { code: "not_allowed" }, "the cluster is not empty");
        else if (id === "acceptArchiveLoss") await assert.rejects(call, { code: "not_allowed" }, "there is no archive");
        else if (id === "backup") assert.ok((await call) instanceof Uint8Array);
        else assert.equal(typeof (await call), "text/plain" in responses[200].content ? "string" : "object", id);
        controller.abort();
        const [sent] = backend.requests;
        assert.equal(`${sent.method.toLowerCase()} ${sent.url.pathname}`, `${method} ${path.replace(/[{}]/g, "")}`);
        const isKeyed = parameters.some(({ name }) => name === "Idempotency-Key");
        assert.equal(sent.headers.has("idempotency-key"), isKeyed, id);
      }
    }
    assert.deepEqual([...uncovered], ["pipe"]);
  });

  it("escapes unusual names in paths and queries", async () => {
    for (const name of ["a/b", "../x", "a b+c", "?x=1&y#z", "%2e", "...", "\\", "ü😀", "$&{user}"]) {
      assert.deepEqual(await plain.addMember(name, name), { room: name, user: name, member: true });
      await plain.send(message(name, 1, { from: name, id: "m" }));
      const page = await plain.getRoomMessages(name, { around_from: name, around_id: "m", limit: undefined });
      assert.equal(page.messages[0].from, name);
    }
  });

  it("rejects names that would alter the path without sending a request", async () => {
    const backend = backendWith();
    for (const name of [".", "..", "", undefined, "\ud800"]) {
      await assert.rejects(backend.clearInbox(name), { code: "bad_request" });
    }
    assert.deepEqual(backend.requests, []);
  });

  it("does not retry permanent errors", async () => {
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

  it("sends its API key", async (test) => {
    const folder = folderWith({ keys: apiKey });
    // `Cluster.start` polls the node without an API key, so inject one during startup.
    const forward = fetch;
    const headers = { authorization: `Bearer ${apiKey.trim()}` };
    const { mock } = test.mock.method(globalThis, "fetch", (url, init) => forward(url, { ...init, headers }));
    const locked = await Cluster.start(1, ["--api-keys-file", `${folder}/keys`]);
    test.after(() => locked.stop());
    mock.restore();
    assert.equal((await backendOf(locked.nodes, { apiKey }).cluster()).node, "n1");
    await assert.rejects(backendOf(locked.nodes, { apiKey: "wrong" }).cluster(), { code: "unauthorized" });
  });

  it("retries a message with the same ID when the response is lost, except with QoS 0", async () => {
    const intercept = ({ number }, forward) => (number === 0 ? loseResponse(forward) : forward());
    assert.equal((await backendWith({ intercept }).send(message("lost", 1))).duplicate, true);
    assert.deepEqual(await bodiesIn(plain, "lost"), [1]);
    const transient = backendWith({ intercept }).send(message("lost", 2, { qos: 0 }));
    await assert.rejects(transient, { code: "unknown", definite: false });
  });

  it("does not delete newer messages when it retries a deletion", async () => {
    await plain.send(message("cleared", "old"));
    const intercept = ({ number }, forward) =>
      number === 0 ? loseResponse(forward).finally(() => plain.send(message("cleared", "new"))) : forward();
    await backendWith({ intercept }).clearRoom("cleared");
    assert.deepEqual(await bodiesIn(plain, "cleared"), ["new"]);
  });

  it("retries only the failed message in a batch, honoring its delay", async () => {
    const backend = backendWith({
      async intercept({ number, json }, forward) {
        if (number > 0) return forward();
        const others = await (await forward({ body: JSON.stringify(json.slice(1)) })).json();
        return Response.json([failed("rate_limited", { retry_after_ms: 500 }), ...others]);
      },
    });
    const receipts = await backend.send([
      message("list", 1, { id: "a" }),
      { from: "shop", to: { users: ["ann", "", "cy"] }, id: "c", body: 3 },
    ]);
    const outcomes = receipts.map(({ id, status, error }) => `${id} ${error?.code ?? status}`);
    assert.deepEqual(outcomes, ["a accepted", "c accepted", "c bad_request", "c accepted"]);
    const [first, second] = backend.requests;
    assert.deepEqual(second.json.map(({ id }) => id), ["a"]);
    assert.ok(second.at - first.at >= 500);
  });

  it("sends 1,000 messages to one room in one request, and again if the response is lost", async () => {
    await plain.addMember("thousand", "ann");
    const backend = backendWith({ intercept: ({ number }, forward) => (number ? forward() : loseResponse(forward)) });
    await backend.send(numbers(1000).map((body) => message("thousand", body, { from: body % 3 ? "shop" : "desk" })));
    assert.deepEqual(await bodiesIn(plain, "thousand"), numbers(1000));
    assert.ok(backend.requests.length <= 4, `${backend.requests.length} requests`);
  });

  it("splits a batch that is too large for one request", async () => {
    const backend = backendWith();
    const receipts = await backend.send(numbers(100).map(() => message("large", "é".repeat(25_000))));
    assert.ok(receipts.every(({ status }) => status === "accepted"));
    assert.deepEqual(backend.requests.map(({ json }) => json.length), [20, 20, 20, 20, 20]);
  });

  it("restarts the timeout of a batch as long as it advances", async () => {
    const later = failed("rate_limited", { retry_after_ms: 300 });
    const intercept = ({ json }) => Response.json(json.map((_, index) => (index ? later : { status: "accepted" })));
    const receipts = await backendWith({ intercept, timeoutMs: 700 }).send(numbers(4).map((body) => message("r", body)));
    assert.ok(receipts.every(({ status }) => status === "accepted"));
  });

  for (const [rejected, requests] of [[undefined, 1], [0, 2], [2, 2]]) {
    const name = `retrying ${rejected ?? "nothing"}`;
    it(`preserves per-recipient order in a multi-sender batch, ${name}`, async () => {
      const rooms = ["a", "b"].map((room) => `${name}: ${room}`);
      const senders = ["carol", "carol", "agent", "carol", "agent"];
      const list = rooms.flatMap((room) => senders.map((from, body) => message(room, body, { from })));
      const backend = backendWith({ intercept: rejectOnce(rejected, "rate_limited") });
      await backend.send(list);
      for (const room of rooms) assert.deepEqual(await bodiesIn(plain, room), numbers(5));
      assert.equal(backend.requests.length, requests);
    });
  }

  for (const [code, later, stored] of [["inbox_full", "inbox_full", [0]], ["too_large", "accepted", [0, 2, 3]]]) {
    it(`reports ${later} for the messages that follow a ${code} failure`, async () => {
      const list = [...numbers(4).map((body) => message(code, body)), ...[4, 5, 6].map((body) => message("free", body))];
      const receipts = await backendWith({ intercept: rejectOnce(1, code) }).send(list);
      const outcomes = receipts.map(({ status, error }) => error?.code ?? status);
      assert.deepEqual(outcomes, ["accepted", code, later, later, "accepted", "accepted", "accepted"]);
      assert.deepEqual(await bodiesIn(plain, code), stored);
    });
  }

  it("reports each message as sent, unknown or unsent when a batch times out", async () => {
    const accepted = () => Response.json([{ status: "accepted" }]);
    const overloaded = () => Response.json([failed("rate_limited", { retry_after_ms: 600_000 })]);
    const intercept = ({ number }, forward) => [accepted, () => loseResponse(forward), overloaded][number]();
    // Each of these fills a request.
    const list = numbers(3).map(() => message("late", "x".repeat(600_000)));
    const receipts = await backendWith({ intercept }).send(list);
    const outcomes = receipts.map(({ status, error }) => error?.code ?? status);
    assert.deepEqual(outcomes, ["accepted", "unknown", "unreachable"]);
  });

  it("sends nothing of a batch whose last message is not JSON", async () => {
    const backend = backendWith({});
    await assert.rejects(backend.send([1, 2, 3n].map((body) => message("bigint", body))), TypeError);
    assert.deepEqual(backend.requests, []);
  });

  it("does not call a rejection definite if an earlier message of the batch may have arrived", async () => {
    const intercept = ({ number }, forward) => (number ? new Response("", { status: 413 }) : loseResponse(forward));
    const batch = [message("transient", 0, { qos: 0 }), message("transient", 1)];
    await assert.rejects(backendWith({ intercept }).send(batch), { definite: false });
  });

  it("honors a proxy's Retry-After and then sticks with the next node", async (test) => {
    const proxy = await serve(test, (_, response) => response.writeHead(503, { "retry-after": "1" }).end("<html>"));
    const backend = backendOf([proxy, ...cluster.nodes]);
    await Promise.all([backend.cluster(), backend.cluster()]);
    await backend.cluster();
    const atProxy = backend.requests.map(({ url }) => url.host === proxy.adminAddress);
    assert.deepEqual(atProxy, [true, true, false, false, false]);
    assert.ok(backend.requests[2].at - backend.requests[0].at >= 1000);
  });

  it("does not retry a slow write while the node is alive", async () => {
    const checks = () => backend.requests.filter(({ url }) => url.pathname === "/healthz").length;
    const intercept = ({ number }, forward) =>
      number > 0 ? forward() : until("two checks", () => checks() > 1).then(() => forward());
    const backend = backendWith({ intercept, attemptTimeoutMs: 3000 });
    await backend.addMember("slow", "ann");
    assert.equal(backend.requests.filter(({ method }) => method === "PUT").length, 1);
  });

  it("abandons a stalled response on timeout or abort and switches nodes", async (test) => {
    const stalling = await serve(test, (_, response) => response.write("{"));
    const backend = backendOf([stalling, stalling, ...cluster.nodes], { attemptTimeoutMs: 600_000 });
    await assert.rejects(within("the request fails", backend.compact({ timeoutMs: 200 })), { code: "unknown", definite: false });
    await assert.rejects(backend.cluster({ signal: AbortSignal.timeout(200) }), { name: "TimeoutError" });
    await within("the third node responds", backend.cluster());
  });

  it("can be aborted while waiting to retry", async () => {
    const intercept = () => Response.json([failed("rate_limited", { retry_after_ms: 30_000 })]);
    const backend = backendWith({ intercept });
    const sending = backend.send(message("r", 1), { signal: AbortSignal.timeout(100) });
    await assert.rejects(within("the request fails", sending), { name: "TimeoutError" });
  });

  it("tails a room until aborted", async () => {
    const controller = new AbortController();
    const tail = await plain.tail({ room: "watched", signal: controller.signal });
    let first;
    tail.next().then(({ value }) => (first = value));
    await until("an event", () => plain.send(message("watched", 1)).then(() => first));
    assert.equal(first.from, "shop");
    controller.abort();
    await assert.rejects(Array.fromAsync(tail), { name: "AbortError" });
  });
});

it("invalid options are rejected immediately", () => {
  for (const nodes of [undefined, [], "localhost:7201", "ws://a", "http://u:secret@a", "http://a?x"]) {
    assert.throws(() => createBackend({ nodes }), { code: "bad_url" });
  }
  for (const options of [{ attemptTimeoutMs: 2000 }, { timeoutMs: NaN }, { apiKey: "cl\u00e9" }]) {
    assert.throws(() => createBackend({ nodes: "http://a", ...options }), { code: "bad_request" });
  }
});
