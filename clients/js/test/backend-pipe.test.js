// Tests `pipe` in `ringpost/backend` against a real node with small size limits.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";
import { setImmediate } from "node:timers/promises";

import { backendOf, loseResponse, messagesIn } from "./support/backend.js";
import { numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

const OPEN_BYTES_MAX = 200_000;

/** Returns a fake model whose stream yields `deltas` and then stays open without producing more. */
function silentAfter(...deltas) {
  const model = { isCancelled: false };
  model.stream = new ReadableStream({
    start: (controller) => void (model.controller = controller),
    cancel: () => void (model.isCancelled = true),
  });
  for (const delta of deltas) model.controller.enqueue(delta);
  return model;
}

describe("pipe", { skip: withoutCluster }, () => {
  let cluster, plain;
  before(async () => {
    cluster = await Cluster.start(1, ["--max-message-bytes", "4096", "--max-open-message-bytes", `${OPEN_BYTES_MAX}`]);
    plain = backendOf(cluster.nodes);
  });
  after(() => cluster?.stop());

  /** Starts piping `source` into a new room. */
  function start(source, { intercept, ...options } = {}) {
    const [backend, to] = [backendOf(cluster.nodes, { intercept }), { room: crypto.randomUUID() }];
    const piped = backend.pipe(source, { from: "bot", to, id: "a", ...options });
    const stored = async () => (await messagesIn(plain, to.room)).map(({ body, state }) => ({ body, state }))[0];
    return {
      to,
      stored,
      requests: backend.requests,
      ended: within("the pipe ends", piped, 60_000).then(({ ended }) => ended),
      shows: (text) => until(`the body is ${text}`, async () => (await stored())?.body === text),
    };
  }

  it("sends at most one append every 40 ms", async () => {
    let text = "";
    const response = start(async function* () {
      while (response.requests.length < 20) {
        text += "x";
        yield new Promise((resolve) => setTimeout(resolve, 1, "x"));
      }
    });
    assert.equal(await response.ended, "done");
    assert.deepEqual(await response.stored(), { body: text, state: undefined });
    assert.ok(response.requests[19].at - response.requests[0].at > 18 * 35);
  });

  it("preserves any mix of text and parts despite small size limits and lost responses", async (test) => {
    let seed = Number(process.env.RINGPOST_SEED ?? 1 + Math.floor(Math.random() * 1e9));
    test.diagnostic(`RINGPOST_SEED=${seed}`);
    const random = (count) => (seed = (seed * 48271) % 2147483647) % count;
    const letters = ["a", "😀", "€", '"', "\u0001"];
    const parts = numbers(40).map((number) => {
      const text = numbers([0, 5, 300, 2000][random(4)]).map(() => letters[random(5)]).join("");
      return random(3) ? { number, text } : { number };
    });
    async function* model() {
      for (const { number, text } of parts) {
        let at = random(2) * random(4000);
        yield { number, text: text?.slice(0, at) };
        while (at < text?.length) yield setImmediate(text.slice(at, (at += random(40))));
      }
    }
    const intercept = ({ number }, forward) => (number % 4 === 0 ? loseResponse(forward) : forward());
    const response = start(model, { body: [], joinMs: 0, intercept });
    assert.equal(await response.ended, "done");
    assert.deepEqual((await response.stored()).body, parts);
  });

  it("splits long text only at character boundaries", async () => {
    const text = `a${"😀".repeat(10_000)}`;
    const response = start(ReadableStream.from([text]));
    assert.equal(await response.ended, "done");
    assert.equal((await response.stored()).body, text);
    assert.ok(response.requests.slice(1).every(({ json }) => json[0].text.isWellFormed()));
  });

  it("starts a new part for text that follows a non-text part, and replaces lone surrogates", async () => {
    const response = start(ReadableStream.from(["a\ud83d", { tool: "\ude00" }, "", "b", "\ud83d"]), { body: [] });
    await response.ended;
    const expected = [{ type: "text", text: "a\ufffd" }, { tool: "\ufffd" }, { type: "text", text: "b\ufffd" }];
    assert.deepEqual((await response.stored()).body, expected);
  });

  it("keeps its message open while the model is silent for longer than the timeout", async () => {
    const model = silentAfter("a");
    const response = start(model.stream, { timeout_s: 4, keepAliveMs: 600_000 });
    await response.shows("a");
    await plain.send({ from: "bot", to: { room: "idle" }, body: "", open: true, timeout_s: 5 });
    await until("a later one times out", async () => (await messagesIn(plain, "idle"))[0].state === "timed_out");
    model.controller.close();
    assert.equal(await response.ended, "done");
  });

  for (const [change, ended] of [
    [{ type: "cancel", from: "ann", author: "bot" }, "cancelled"],
    [{ type: "delete", from: "bot" }, "closed"],
  ]) {
    it(`aborts a silent model after a ${change.type}`, async () => {
      const model = silentAfter("a");
      const response = start((signal) => Object.assign(model, { signal }).stream, { timeout_s: 3600 });
      await response.shows("a");
      await plain.send({ ...change, to: response.to, target: "a" });
      assert.equal(await response.ended, ended);
      assert.ok(model.signal.aborted && model.isCancelled);
    });
  }

  it("distinguishes a timeout from a cancellation and does not wait for a hung generator", async () => {
    const timedOut = () => until("the timeout", async () => (await response.stored()).state === "timed_out");
    const intercept = ({ number }, forward) => (number === 1 ? timedOut().then(() => forward()) : forward());
    const response = start(async function* () { await new Promise(() => {}); }, { timeout_s: 1, intercept });
    assert.equal(await response.ended, "timed_out");
  });

  it("keeps the text, cancels the message and rejects when the source throws", async () => {
    const response = start(async function* () {
      yield* ["a", "b"];
      await plain.getRoomData("nobody's");
    });
    await assert.rejects(response.ended, { code: "not_found" });
    assert.deepEqual(await response.stored(), { body: "ab", state: "cancelled" });
  });

  it("cancels the message and the source when its caller aborts", async () => {
    const [model, controller] = [silentAfter("a"), new AbortController()];
    const response = start(model.stream, { signal: controller.signal, keepAliveMs: 600_000, timeout_s: 3600 });
    await response.shows("a");
    controller.abort();
    await assert.rejects(response.ended, { name: "AbortError" });
    assert.deepEqual([(await response.stored()).state, model.isCancelled], ["cancelled", true]);
  });

  it("applies backpressure to a fast source and stops when the message is full", async () => {
    let [count, isClosed] = [0, false];
    const response = start(async function* () {
      try {
        for (; count < 10_000; count += 1) yield "😀".repeat(500);
      } finally {
        isClosed = true;
      }
    });
    assert.equal(await response.ended, "too_large");
    const { body, state } = await response.stored();
    assert.deepEqual([Buffer.byteLength(body), state, isClosed], [OPEN_BYTES_MAX, "cancelled", true]);
    assert.ok(count < 400, `${count} deltas were read`);
  });

  it("stops at a part that exceeds the message size limit", async () => {
    const response = start(ReadableStream.from([{ first: 1 }, { blob: "x".repeat(5000) }, "more"]), { body: [] });
    assert.equal(await response.ended, "too_large");
    assert.deepEqual(await response.stored(), { body: [{ first: 1 }], state: "cancelled" });
  });

  it("skips null and undefined deltas", async () => {
    for (const [body, expected] of [["", "a😀"], [[], [{ type: "text", text: "a😀" }]]]) {
      const response = start(ReadableStream.from([null, "a\ud83d", undefined, "\ude00", null]), { body });
      assert.equal(await response.ended, "done");
      assert.deepEqual(await response.stored(), { body: expected, state: undefined });
    }
  });

  it("sends nothing if its arguments are invalid or already aborted", async () => {
    const locked = silentAfter("a").stream;
    locked.getReader();
    const valid = [{ joinMs: 1n }, { signal: AbortSignal.abort() }].map((it) => [silentAfter("a").stream, it]);
    for (const [source, options] of [[undefined], ["text"], [["a"]], [{}], [locked], ...valid]) {
      const response = start(source, options);
      await assert.rejects(response.ended);
      assert.deepEqual(response.requests, []);
    }
  });

  it("cancels a source that it cannot send", async () => {
    for (const [delta, options] of [["a", { from: "" }], [{}, {}], [new Uint8Array(1), { body: [] }]]) {
      const model = silentAfter(delta);
      await assert.rejects(start(model.stream, options).ended, { code: "bad_request" });
      assert.ok(model.isCancelled);
    }
  });

  it("resumes an open message with the same ID, and does not start the model for a closed one", async () => {
    const message = { from: "bot", to: { user: "ann" }, id: "i".repeat(64), body: "a" };
    await plain.send({ ...message, open: true });
    assert.deepEqual(await plain.pipe(ReadableStream.from(["b"]), message), { id: message.id, ended: "done" });
    let isStarted = false;
    assert.equal((await plain.pipe(() => (isStarted = true), message)).ended, "closed");
    assert.deepEqual([isStarted, (await plain.getMessages("ann")).messages[0].body], [false, "ab"]);
  });
});
