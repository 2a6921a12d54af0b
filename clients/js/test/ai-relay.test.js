// `relay` against a real node, with hostile users and careless operators.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { after, before, describe, test } from "node:test";

import { createUIMessageStreamResponse } from "ai";
import { relay, respond, textOf } from "ringpost/ai/backend";

import { toResponse } from "../src/ai/events.js";
import { OMITTED, OMITTED_OUTPUT } from "../src/ai/fit.js";
import { Transport } from "../src/ai/transport.js";
import { originOfTurn, toMessage, treeOf } from "../src/ai/turns.js";
import { backendOf, folderWith, loseResponse, messagesIn } from "./support/backend.js";
import { listen, numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { binary, withoutCluster } from "./support/platform.js";
import { START_MS, until, within } from "./support/wait.js";

const text = (text) => ({ type: "text", text });
const prompt = (id, parts = [text("Hi")]) => ({ id, role: "user", parts });
const image = (length) => ({
  type: "file",
  mediaType: "image/png",
  url: `data:image/png;base64,${"A".repeat(length)}`,
});

// Request bodies, as the AI SDK's default transport sends them.
const submit = (...messages) => ({ trigger: "submit-message", messages });
const regenerate = (...messages) => ({ trigger: "regenerate-message", messages });
function approve(messageId = "a1") {
  const approval = { id: "p", approved: true };
  const call = { type: "tool-pay", toolCallId: "c", state: "approval-responded", approval };
  const message = { id: messageId, role: "assistant", parts: [call] };
  return { ...submit(prompt("u1"), message), messageId };
}

// Response chunks.
const START = { type: "start", messageId: "a1" };
const FINISH = { type: "finish" };
const CALL = { type: "tool-input-available", toolCallId: "c", toolName: "pay", input: {} };
const ASK = { type: "tool-approval-request", toolCallId: "c", approvalId: "p" };
const output = (output) => ({ type: "tool-output-available", toolCallId: "c", output });
const say = (...deltas) => [
  { type: "text-start", id: "t" },
  ...deltas.map((delta) => ({ type: "text-delta", id: "t", delta })),
  { type: "text-end", id: "t" },
];
const HELLO = [START, ...say("Hel", "lo"), FINISH];

/** Reads an HTTP response to its end, and returns its chunks. */
async function chunksIn(response) {
  const body = await within("the response ends", response.text());
  assert.equal(response.status, 200, body);
  const events = body.split("\n\n").filter((event) => event && event !== ": keep-alive");
  assert.equal(events.pop(), "data: [DONE]");
  return events.map((event) => JSON.parse(event.slice("data: ".length)));
}

/** A stream function that records its calls, and returns `chunks`. */
function modelOf(chunks) {
  const model = (signal) => {
    model.signals.push(signal);
    return ReadableStream.from(chunks);
  };
  return Object.assign(model, { signals: [] });
}

/** A stream function that stalls in the middle of `HELLO` until `resume` is called. */
function stalledModel() {
  let resume;
  const resumed = new Promise((resolve) => (resume = resolve));
  async function* chunks() {
    yield* HELLO.slice(0, 3);
    await resumed;
    yield* HELLO.slice(3);
  }
  return Object.assign(modelOf(chunks()), { resume });
}

/** Starts a node that enforces permissions and limits, both of which `Cluster` relaxes. */
async function strictCluster(t, flags = []) {
  const secret = `${folderWith({ secret: "s".repeat(32) })}/secret`;
  const ports = ["listen", "admin-listen", "peer-listen"].map((name) => `--${name}=127.0.0.1:0`);
  const args = ["serve", "--id", "n1", "--data-dir=none", "--jwt-secret-file", secret, ...ports, ...flags];
  const child = spawn(binary, args, { stdio: ["ignore", "pipe", "ignore"] });
  t.after(() => child.kill("SIGKILL"));
  const ready = once(createInterface({ input: child.stdout }), "line");
  const [line] = await within("the node is ready", ready, START_MS);
  return { nodes: [{ adminAddress: JSON.parse(line).admin }] };
}

const failWith = (code) => Promise.reject(new TypeError("fetch failed", { cause: { code } }));
const refuse = () => failWith("ECONNREFUSED");

let rooms = 0;

/** Creates a room whose members are alice and sam, and a chat route for it. */
async function chatOn(cluster, backendOptions) {
  const admin = backendOf(cluster.nodes);
  const backend = backendOf(cluster.nodes, backendOptions);
  const room = `relay-${++rooms}`;
  await admin.updateMembers(room, { add: ["alice", "sam"] });
  const [errors, copies] = [[], []];
  const hooks = { onError: (error) => errors.push(error), waitUntil: (copy) => copies.push(copy) };
  const chat = {
    ...{ admin, backend, room, errors },
    post: (body, stream, options) =>
      relay(backend, { room, user: "alice", body, ...hooks, ...options }, stream),
    ask: async (...values) => chunksIn(await chat.post(...values)),
    ended: () => within("the copies end", Promise.all(copies)),
    stored: () => messagesIn(admin, room),
    path: async () => treeOf(await chat.stored(), "assistant").path,
    messages: async () => Promise.all((await chat.path()).map(toMessage)),
    texts: async () => (await chat.messages()).map(textOf),
    /** Checks that `chunks` reach the client and the copy completes. Returns the copy's parts. */
    async copyOf(chunks, options) {
      const model = modelOf(chunks);
      assert.deepEqual(await chat.ask(submit(prompt("u1")), model, options), chunks);
      await chat.ended();
      assert.equal(model.signals[0].aborted, false);
      assert.deepEqual(errors, []);
      const turn = (await chat.path()).at(-1);
      assert.equal(originOfTurn(turn).state, undefined);
      return (await toMessage(turn)).parts;
    },
  };
  return chat;
}

describe("relay", { skip: withoutCluster }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(1)));
  after(() => cluster?.stop());

  test("passes chunks through unchanged, and stores the turn under the app's IDs", async () => {
    const chat = await chatOn(cluster);
    const metadata = { type: "message-metadata", messageMetadata: { cost: 1 }, future: [null] };
    await chat.copyOf([START, metadata, ...say("Hel", "lo \ud83d", "\ude00"), FINISH]);
    const [question, answer] = await chat.messages();
    assert.deepEqual(question, prompt("u1"));
    assert.deepEqual([answer.id, answer.metadata], ["a1", { cost: 1 }]);
    assert.equal(textOf(answer), "Hello 😀");
  });

  test("skips null chunks and null deltas", async () => {
    const chat = await chatOn(cluster);
    const chunks = [null, START, ...say(null, "Hel", undefined, "lo"), undefined, FINISH];
    assert.deepEqual(await chat.ask(submit(prompt("u1")), modelOf(chunks)), HELLO);
    await chat.ended();
    assert.deepEqual([await chat.texts(), chat.errors], [["Hi", "Hello"], []]);
  });

  test("sends nothing if its arguments are invalid", async () => {
    const chat = await chatOn(cluster);
    const body = submit(prompt("u1"));
    await assert.rejects(chat.post(body, HELLO), TypeError);
    for (const options of [{ timeoutS: 0 }, { timeoutS: 1.5 }, { assistant: "" }, { waitUntil: true }]) {
      await assert.rejects(chat.post(body, modelOf(HELLO), options), TypeError);
    }
    await assert.rejects(respond(chat.backend, { room: chat.room, user: "alice", body, answer: HELLO }), TypeError);
    assert.deepEqual(chat.backend.requests, []);
  });

  test("adds a missing messageId, which the room uses too", async () => {
    for (const start of [[{ type: "start" }], []]) {
      const chat = await chatOn(cluster);
      const model = modelOf([...start, ...say("Hello")]);
      const [first, ...rest] = await chat.ask(submit(prompt("u1")), model);
      assert.deepEqual(first, { type: "start", messageId: (await chat.messages())[1].id });
      assert.deepEqual(rest, say("Hello"));
    }
  });

  test("accepts a Response as the stream, and keeps its headers", async () => {
    const chat = await chatOn(cluster);
    const source = createUIMessageStreamResponse({ stream: ReadableStream.from(HELLO) });
    source.headers.set("x-trace", "7");
    for (const cookie of ["a=1", "b=2"]) source.headers.append("set-cookie", cookie);
    const response = await chat.post(submit(prompt("u1")), source);
    assert.equal(response.headers.get("x-trace"), "7");
    assert.deepEqual(response.headers.getSetCookie(), ["a=1", "b=2"]);
    assert.deepEqual(await chunksIn(response), HELLO);
    assert.deepEqual(await chat.texts(), ["Hi", "Hello"]);
  });

  test("passes on the app's own failures, and keeps their text out of the room", async () => {
    const chat = await chatOn(cluster);
    const rejection = new Response("secret", { status: 402 });
    assert.equal(await chat.post(submit(prompt("u1")), () => rejection), rejection);
    const fail = () => Promise.reject(new Error("secret"));
    await assert.rejects(chat.post(submit(prompt("u1")), fail), /secret/);
    assert.equal(originOfTurn((await chat.path()).at(-1)).state, "failed");
    assert.doesNotMatch(JSON.stringify(await chat.stored()), /secret/);
  });

  test("continues the copy after the client disconnects", async () => {
    const chat = await chatOn(cluster);
    const model = stalledModel();
    await (await chat.post(submit(prompt("u1")), model)).body.cancel();
    await until("the copy has begun", async () => (await chat.texts())[1] === "Hel");
    model.resume();
    await chat.ended();
    assert.deepEqual(await chat.texts(), ["Hi", "Hello"]);
    assert.equal(model.signals[0].aborted, false);
  });

  test("ends the HTTP response only once the copy is complete", async () => {
    let isComplete = false;
    async function intercept({ json }, forward) {
      const response = await forward();
      isComplete ||= json[0].done === true;
      return response;
    }
    const chat = await chatOn(cluster, { intercept });
    await chat.ask(submit(prompt("u1")), modelOf(HELLO));
    assert.ok(isComplete);
  });

  test("responds with 503 if Ringpost is down", async () => {
    const chat = await chatOn(cluster, { intercept: refuse, timeoutMs: 200 });
    const model = modelOf(HELLO);
    assert.equal((await chat.post(submit(prompt("u1")), model)).status, 503);
    assert.equal(model.signals.length, 0);
  });

  test("still answers if Ringpost goes down during the response", async () => {
    const intercept = ({ json }, forward) =>
      json[0].type === "append" ? Promise.reject(new TypeError("fetch failed")) : forward();
    const chat = await chatOn(cluster, { intercept, timeoutMs: 200 });
    const model = stalledModel();
    const response = await chat.post(submit(prompt("u1")), model);
    await until("the copy has failed", () => chat.errors.length);
    model.resume();
    assert.deepEqual(await chunksIn(response), HELLO);
  });

  test("still answers if the room is lost during the response", async () => {
    const chat = await chatOn(cluster);
    const model = stalledModel();
    const response = await chat.post(submit(prompt("u1")), model);
    await chat.admin.eraseRoom(chat.room);
    await until("the copy has failed", () => chat.errors.length);
    model.resume();
    assert.deepEqual(await chunksIn(response), HELLO);
  });

  describe("with runIfUnavailable", { concurrency: true }, () => {
    const runIfUnavailable = true;
    const failed = (code, more) =>
      Response.json([{ status: "failed", error: { code, message: code, retry: true, ...more } }]);

    test("answers if Ringpost is down, but accepts no approval", async () => {
      const chat = await chatOn(cluster, { intercept: refuse, timeoutMs: 200 });
      const [body, model] = [submit(prompt("u1")), modelOf(HELLO)];
      assert.deepEqual(await chat.ask(body, model, { runIfUnavailable }), HELLO);
      await chat.ended();
      assert.equal(chat.errors.length, 1);
      assert.equal((await chat.post(approve(), model, { runIfUnavailable })).status, 503);
    });

    test("answers if the cluster has lost its quorum, until the client disconnects", async (t) => {
      const three = await Cluster.start(3);
      t.after(() => three.stop());
      const chat = await chatOn(three, { timeoutMs: 600_000 });
      for (const { process } of three.nodes.slice(1)) process.kill("SIGKILL");
      const model = stalledModel();
      const posted = chat.post(submit(prompt("u1")), model, { runIfUnavailable });
      await (await within("the route runs", posted, START_MS)).body.cancel();
      await until("the model is aborted", () => model.signals[0].aborted);
    });

    const provoked = {
      "a failing callback": ({ json }, forward) => (json ? failed("unreachable") : forward()),
      "an overloaded node": () => failed("rate_limited", { retry_after_ms: 10 }),
      "an error from a proxy": () => new Response("", { status: 503 }),
      "a lack of file descriptors": () => failWith("EMFILE"),
      "a request that is never answered": async ({ signal }) => {
        await once(signal, "abort");
        throw signal.reason;
      },
    };
    for (const [cause, intercept] of Object.entries(provoked)) {
      test(`does not mistake ${cause} for an outage`, async () => {
        const chat = await chatOn(cluster, { intercept, timeoutMs: 2500, attemptTimeoutMs: 3000 });
        const model = modelOf(HELLO);
        const { status } = await chat.post(submit(prompt("u1")), model, { runIfUnavailable });
        assert.deepEqual([status, model.signals.length], [503, 0]);
      });
    }

    test("does not mistake one dead node for an outage", async () => {
      const intercept = (request, forward) =>
        request.json || request.url.hostname === "dead" ? refuse() : forward();
      const nodes = ["http://dead", `http://${cluster.nodes[0].adminAddress}`];
      const chat = await chatOn(cluster, { intercept, nodes, timeoutMs: 200 });
      const response = await chat.post(submit(prompt("u1")), modelOf(HELLO), { runIfUnavailable });
      assert.equal(response.status, 503);
    });
  });

  test("accepts requests without a prompt or a usable parent", async () => {
    const chat = await chatOn(cluster);
    const answer = (text) => modelOf([{ type: "start", messageId: text }, ...say(text)]);
    await chat.ask(submit(), answer("Welcome"));
    await chat.ask(submit({ id: "" }, prompt("u1")), answer("One"));
    assert.deepEqual(await chat.texts(), ["Welcome", "Hi", "One"]);
    for (const [messageId, text] of [[undefined, "Two"], ["Two", "Three"], ["u1", "Four"]]) {
      await chat.ask({ trigger: "regenerate-message", messageId }, answer(text));
      assert.deepEqual(await chat.texts(), ["Welcome", "Hi", text]);
    }
  });

  test("uses the app's ID even if a data part precedes it", async () => {
    const chat = await chatOn(cluster);
    await chat.ask(submit(prompt("u1")), modelOf([{ type: "data-id", data: 1 }, ...HELLO]));
    assert.deepEqual((await chat.path()).map(({ id }) => id), ["u1", "a1"]);
  });

  test("calls the model once for concurrent retries of a failed response", async () => {
    const chat = await chatOn(cluster);
    const failing = [START, { type: "error", errorText: "Overloaded" }, FINISH];
    for (const _ of numbers(2)) await chat.ask(submit(prompt("u1")), modelOf(failing));
    const model = modelOf(HELLO);
    await Promise.all(numbers(3).map(() => chat.post(submit(prompt("u1")), model)));
    assert.equal(model.signals.length, 1);
  });

  test("calls the model once if two devices have decided different approvals", async () => {
    const chat = await chatOn(cluster);
    const other = [{ ...CALL, toolCallId: "d" }, { ...ASK, toolCallId: "d", approvalId: "q" }];
    await chat.ask(submit(prompt("u1")), modelOf([START, ...other, CALL, ASK, FINISH]));
    const model = modelOf([START, FINISH]);
    for (const state of ["approval-requested", "approval-responded"]) {
      const body = approve();
      body.messages[1].parts.unshift({ toolCallId: "d", state, approval: { id: "q" } });
      await chat.post(body, model);
    }
    assert.equal(model.signals.length, 1);
  });

  test("does not mistake its own claim for a duplicate after a lost receipt", async () => {
    const intercept = ({ number }, forward) => (number === 1 ? loseResponse(forward) : forward());
    await (await chatOn(cluster, { intercept })).copyOf(HELLO);
  });

  test("never calls the model for a user who may not write", async (t) => {
    const chat = await chatOn(await strictCluster(t));
    await chat.ask(submit(prompt("u1")), modelOf([START, CALL, ASK, FINISH]));
    await chat.admin.addMember(chat.room, "alice", { permissions: "r" });
    // Not even a careless operator's membership lets a user write as the assistant.
    await chat.admin.addMember(chat.room, "assistant", {});
    const model = modelOf(HELLO);
    const [old, fresh] = [prompt("u1"), prompt("u2")];
    const large = prompt("u3", [image(100_000)]);
    const bodies = [submit(old), submit(fresh), submit(large), regenerate(old), approve()];
    const upload = t.mock.fn(() => "https://files.example/1");
    for (const user of ["alice", "stranger", "assistant", "", undefined]) {
      for (const body of bodies) {
        const options = { room: chat.room, user, body, upload };
        assert.equal((await chat.post(body, model, options)).status, 403, `user: ${user}`);
        assert.equal((await respond(chat.backend, options)).status, 403, `user: ${user}`);
      }
    }
    assert.deepEqual([model.signals.length, upload.mock.callCount()], [0, 0]);
    assert.ok(chat.backend.requests.every(({ method }) => method === "POST"), "nothing is read");
    assert.equal((await chat.stored()).length, 2);
  });

  test("never calls the model for a request over the rate limit", async (t) => {
    const limited = await strictCluster(t, ["--message-rate", "1", "--message-burst", "1"]);
    // The quota refills while `relay` retries, so record the node's rejection and replay it.
    let rejection;
    async function intercept({ json }, forward) {
      if (!json?.[0].as_user) return forward();
      while (!rejection) {
        const receipts = await (await forward()).json();
        if (receipts[0].error?.code === "rate_limited") rejection = receipts;
      }
      return Response.json(rejection);
    }
    const chat = await chatOn(limited, { intercept, timeoutMs: 10_000 });
    const model = modelOf(HELLO);
    const bodies = [submit(prompt("u1")), regenerate(prompt("u1")), approve()];
    const responses = await Promise.all(bodies.map((body) => chat.post(body, model)));
    assert.deepEqual(responses.map(({ status }) => status), [429, 429, 429]);
    assert.equal(model.signals.length, 0);
  });

  test("rejects malformed bodies, and cancels a stream that has already started", async () => {
    const chat = await chatOn(cluster);
    const messages = [[null], [{ id: "u1" }], [prompt(7)]];
    for (const body of [undefined, null, "Hi", ...messages.map((list) => submit(...list))]) {
      let isCancelled = false;
      const stream = new ReadableStream({ cancel: () => void (isCancelled = true) });
      assert.equal((await chat.post(body, stream)).status, 400);
      assert.ok(isCancelled);
    }
    assert.deepEqual(chat.backend.requests, []);
  });

  test("calls the model once for concurrent duplicates of an approval", async () => {
    const chat = await chatOn(cluster);
    await chat.ask(submit(prompt("u1")), modelOf([START, CALL, ASK, FINISH]));
    const model = modelOf([START, output("paid"), FINISH]);
    const responses = await Promise.all(numbers(5).map(() => chat.post(approve(), model)));
    await chat.ended();
    assert.deepEqual(responses.map(({ status }) => status).sort(), [200, 409, 409, 409, 409]);
    assert.equal((await chat.post(approve(), model)).status, 409);
    assert.equal(model.signals.length, 1);
    assert.equal((await chat.messages())[1].parts[0].output, "paid");
  });

  test("aborts the signal on Stop, and ends even if the model ignores it", async (t) => {
    const chat = await chatOn(cluster);
    const model = stalledModel();
    const response = await chat.post(submit(prompt("u1")), model);
    const alice = listen({ url: cluster.nodes[0].url, user: "alice" });
    t.after(() => alice.close());
    const { id } = (await chat.stored())[1];
    await alice.cancel({ room: chat.room }, id, { author: "assistant" });
    assert.deepEqual(await chunksIn(response), [...HELLO.slice(0, 3), { type: "abort" }]);
    assert.ok(model.signals[0].aborted);
    assert.deepEqual(chat.errors, []);
  });

  test("does not store transient parts", async () => {
    const chat = await chatOn(cluster);
    const status = { type: "data-status", data: "fleeting", transient: true };
    await chat.copyOf([status, START, status, ...say("Hello"), FINISH]);
    assert.doesNotMatch(JSON.stringify(await chat.stored()), /fleeting/);
  });

  test("makes no GET request, and stores only the new turn of a long chat", async () => {
    const chat = await chatOn(cluster);
    const history = numbers(1000).map((number) => prompt(`old${number}`));
    await chat.ask(submit(...history, prompt("u1")), modelOf(HELLO));
    await chat.ask(regenerate(...history, prompt("u1")), modelOf([START, CALL, ASK, FINISH]));
    const calls = chat.backend.requests.map(({ method, url }) => `${method} ${url.pathname}`);
    assert.deepEqual(new Set(calls), new Set(["POST /v1/send"]));
    assert.deepEqual((await chat.path()).map(({ id }) => id), ["u1", "a1"]);
  });

  test("lets only the user who asked decide a tool call", async () => {
    const chat = await chatOn(cluster);
    await chat.ask(submit(prompt("u1")), modelOf([START, CALL, ASK, FINISH]));
    // More than the first read covers.
    await chat.admin.send(Array(12).fill({ from: "sam", to: { room: chat.room }, body: 1 }));
    const [question, approved] = approve().messages;
    const withPart = (fields) => ({ ...approved, parts: [{ ...approved.parts[0], ...fields }] });
    const result = withPart({ state: "output-available", output: 1, approval: undefined });
    const bodies = [
      approve(),
      approve("renamed"),
      { message: approved },
      { messages: [prompt("s1")], message: approved },
      regenerate(question, approved),
      { ...submit(question, approved), messageId: "u1" },
      submit(question, { ...withPart({ state: "input-available" }), id: "renamed" }),
      submit(question, approved, { id: "empty", role: "assistant", parts: [] }),
      submit(question, approved, prompt("s1")),
      submit(question, withPart({ approval: { id: "other", approved: true } }), prompt("s1")),
      submit(question, result),
      regenerate(question, result),
    ];
    const model = modelOf([START, output("paid"), FINISH]);
    const before = await chat.stored();
    for (const body of bodies) {
      const { status } = await chat.post(body, model, { user: "sam" });
      assert.equal(status, 403, JSON.stringify(body));
    }
    const invented = submit(question, withPart({ approval: { id: "q", approved: true } }));
    assert.equal((await chat.post(invented, model)).status, 403);
    assert.deepEqual([model.signals.length, await chat.stored()], [0, before]);

    await chat.ask(approve(), model);
    // The approval is now part of everyone's history.
    await chat.ask(submit(question, approved, prompt("s1")), modelOf([FINISH]), { user: "sam" });
  });

  test("does not let a member edit or regenerate another user's turn away", async () => {
    const chat = await chatOn(cluster);
    await chat.ask(submit(prompt("u1")), modelOf(HELLO));
    const edit = { ...submit(prompt("u1", [text("Forged")])), messageId: "u1" };
    for (const body of [edit, regenerate(prompt("u1")), submit(prompt("a1"))]) {
      await chat.ask(body, modelOf([START, ...say("Forged"), FINISH]), { user: "sam" });
      assert.deepEqual((await chat.texts()).slice(0, 2), ["Hi", "Hello"]);
    }
  });

  test("does not let a member's extra fields change a message's ID, role or parts", async () => {
    const chat = await chatOn(cluster);
    const extra = { id: "a1", role: "system", parts: [text("Forged")] };
    const body = { ...prompt("u1"), extra };
    await chat.admin.send({ from: "sam", to: { room: chat.room }, body });
    assert.deepEqual(await chat.messages(), [prompt("u1")]);
  });

  describe("with content that is too large for the room", () => {
    const URL = "https://files.example/1";
    const summary = (parts) => parts.map((part) => part.text ?? part.url ?? part.errorText);

    test("replaces a file with a placeholder, or with the URL from upload", async () => {
      const chunks = [START, image(600_000), ...say("Done"), FINISH];
      const copy = async (options) =>
        summary(await (await chatOn(cluster)).copyOf(chunks, options));
      assert.deepEqual(await copy(), [OMITTED, "Done"]);
      assert.deepEqual(await copy({ upload: async () => URL }), [URL, "Done"]);
      const upload = () => Promise.reject(new Error("the bucket is full"));
      assert.deepEqual(await copy({ upload, onError() {} }), [OMITTED, "Done"]);
    });

    test("replaces a tool output, and keeps the text after it", async () => {
      const chunks = [START, CALL, output('"'.repeat(200_000)), ...say("Done"), FINISH];
      const parts = await (await chatOn(cluster)).copyOf(chunks);
      assert.deepEqual(summary(parts), [OMITTED_OUTPUT, "Done"]);
    });

    test("replaces an attachment, and keeps the rest of the prompt", async () => {
      for (const [upload, expected] of [[undefined, OMITTED], [() => URL, URL]]) {
        const chat = await chatOn(cluster);
        const body = submit(prompt("u1", [image(100_000), text("Look")]));
        assert.deepEqual(await chat.ask(body, modelOf(HELLO), { upload }), HELLO);
        assert.deepEqual(summary((await chat.messages())[0].parts), [expected, "Look"]);
      }
    });

    test("answers a prompt with huge metadata, or with thousands of small parts", async () => {
      const cases = [
        [{ ...prompt("u1", [text("Hi".repeat(99))]), metadata: "x".repeat(99_000) }, /^(Hi)+$/],
        [prompt("u1", numbers(5000).map(() => text("Hi"))), /too large/],
      ];
      for (const [message, expected] of cases) {
        const chat = await chatOn(cluster);
        assert.deepEqual(await chat.ask(submit(message), modelOf(HELLO)), HELLO);
        assert.match((await chat.texts())[0], expected);
      }
    });

    test("rejects a prompt if `messageBytesMax` exceeds the node's limit", async () => {
      const chat = await chatOn(cluster);
      const [body, model] = [submit(prompt("u1", [image(100_000)])), modelOf(HELLO)];
      assert.equal((await chat.post(body, model, { messageBytesMax: 200_000 })).status, 413);
      assert.equal(model.signals.length, 0);
    });

    test("cuts off endless text in the room only", async () => {
      const deltas = numbers(700).map(() => 'é"\n😀'.repeat(100));
      const parts = await (await chatOn(cluster)).copyOf([START, ...say(...deltas), FINISH]);
      assert.ok(parts[0].text.length > 200_000);
      assert.deepEqual(summary(parts.slice(1)), [OMITTED]);
    });

    test("keeps the last version of a data part that is sent again for each token", async () => {
      const versions = numbers(500).map((number) => ({
        type: "data-document",
        id: "d",
        data: "word ".repeat(number * 4),
      }));
      const parts = await (await chatOn(cluster)).copyOf([START, ...versions, FINISH]);
      assert.deepEqual(parts, [versions.at(-1)]);
    });

    test("does not fill the room with placeholders if that data part has no ID", async () => {
      const versions = numbers(800).map(() => ({ type: "data-document", data: "x".repeat(2000) }));
      const chunks = [START, ...versions, ...say("Done"), FINISH];
      const parts = await (await chatOn(cluster)).copyOf(chunks);
      assert.deepEqual(summary(parts.filter(({ type }) => type === "text")), [OMITTED, "Done"]);
    });

    test("completes the copy of a response with hundreds of large files", async () => {
      const files = numbers(600).map(() => image(5000));
      await (await chatOn(cluster)).copyOf([START, ...files, FINISH]);
    });

    test("completes the copy of a response with hundreds of large tool outputs", async () => {
      const calls = numbers(600).flatMap((number) =>
        [CALL, output("x".repeat(5000))].map((chunk) => ({ ...chunk, toolCallId: `c${number}` })),
      );
      await (await chatOn(cluster)).copyOf([START, ...calls, FINISH]);
    });
  });
});

test("no sequence of crafted messages hides or replaces another user's turn", (t) => {
  let state = Number(process.env.SEED ?? 1 + Math.floor(Math.random() * 2 ** 30));
  t.diagnostic(`SEED=${state}`);
  const pick = (...values) => values[(state = (state * 48_271) % (2 ** 31 - 1)) % values.length];
  const name = () => pick("a", "b", "c", "alice/a", "sam/a", "alice/m1", "assistant/m2", "");
  const anyName = () => pick(name(), name(), name(), null, undefined, 7, {});

  /** Returns a message that a user sends directly, or makes `relay` send. */
  function messageBy(user) {
    const header = (askedBy, place) => ({ type: "ringpost-answer", askedBy, ...place });
    const place = pick({ parent: name() }, { parent: name() }, { continues: name() });
    const start = { type: "start", messageId: name() };
    const parts = [text(pick("Hi", "Bye"))];
    return pick(
      { from: user, body: { id: anyName(), parent: anyName(), parts, role: "assistant" } },
      { from: user, body: { id: name(), parent: pick(name(), null), parts } },
      { from: user, body: pick("Hi", null, 7, { parts: [null] }, { parts: "Hi" }) },
      { from: user, body: [header(pick("alice", "sam"), place), start] },
      { from: "assistant", body: [header(user, place), start] },
    );
  }

  for (let round = 0; round < 500; round += 1) {
    const stored = [];
    for (const offset of numbers(12)) {
      const user = pick("alice", "sam");
      const turnsOfOthers = () =>
        treeOf(stored, "assistant")
          .path.filter(({ owner }) => owner !== user)
          .map(({ id, role, segments }) => [id, role, segments.map(({ stored }) => stored.id)]);
      const expected = turnsOfOthers();
      stored.push({ ...messageBy(user), id: `m${offset}`, offset, ts: 0 });
      // Returning to an earlier branch may bring turns back, but none may go.
      const kept = turnsOfOthers().filter(([id]) => expected.some(([other]) => other === id));
      assert.deepEqual(kept, expected, JSON.stringify(stored));
    }
  }
});

test("the page gets its response from a route without relay, and warns about it", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const snapshot = () => ({ status: "live", messages: [] });
  const store = { name: "chat", snapshot, client: () => ({ user: "alice" }) };
  const fetch = async () => createUIMessageStreamResponse({ stream: ReadableStream.from(HELLO) });
  const transport = new Transport(store, "assistant", () => ({ fetch }));
  t.after(transport.attach({ update() {}, rewind() {} }));
  const chunks = [];
  const stream = await transport.sendMessages({ chatId: "chat", ...submit(prompt("u1")) });
  for await (const chunk of stream) chunks.push(chunk);
  assert.deepEqual(chunks, HELLO);
  const call = await until("the page warns", () => warn.mock.calls[0]);
  assert.match(call.arguments[0], /"chat".*must call `relay`/);
});

describe("once the room's copy has timed out", { concurrency: true }, () => {
  /** Returns the chunks that a page reads from `response`, whose copy times out immediately. */
  async function read(t, response) {
    const messages = [];
    const snapshot = () => ({ status: "live", messages });
    const store = { name: "chat", snapshot, client: () => ({ user: "alice" }) };
    const transport = new Transport(store, "assistant", () => ({ fetch: async () => response }));
    t.after(transport.attach({ update() {}, rewind() {} }));
    const stream = await transport.sendMessages({ chatId: "chat", ...submit(prompt("u1")) });
    const body = [{ type: "ringpost-answer", askedBy: "alice", parent: "u1" }, START];
    messages.push({ from: "assistant", id: "m", offset: 1, state: "timed_out", body });
    return Array.fromAsync(stream);
  }

  test("the page keeps waiting for a slow model", async (t) => {
    const model = stalledModel();
    let keepAlives = 0;
    const counter = new TransformStream({
      transform(bytes, controller) {
        if (bytes[0] === ":".charCodeAt(0) && ++keepAlives === 3) model.resume();
        controller.enqueue(bytes);
      },
    });
    const response = new Response(toResponse(model()).body.pipeThrough(counter));
    assert.deepEqual(await within("the response ends", read(t, response), START_MS), HELLO);
  });

  test("the page gives up on a silent backend", async (t) => {
    const response = createUIMessageStreamResponse({ stream: stalledModel()() });
    await assert.rejects(read(t, response), /The response timed out/);
  });
});
