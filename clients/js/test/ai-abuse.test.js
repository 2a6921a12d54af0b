// What a member or a stranger writes must not block a chat, or cost the backend much work.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { assistant } from "./support/assistant.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { loadMessages, textOf } from "ringpost/ai/backend";

const NO_FILE = "user: [A file that is not available.]";
const hi = { type: "text", text: "Hi" };
const file = (url) => ({ type: "file", mediaType: "image/png", url });

async function ask(app, parts = [hi], user = "alice") {
  const message = { id: crypto.randomUUID(), role: "user", parts };
  return (await app.post(user, { id: app.room, requestId: message.id, trigger: "submit-message", message })).status;
}

async function nextPrompt(app) {
  await ask(app);
  const call = await app.nextCall();
  call.end();
  await app.ended();
  return call.lines;
}

describe("an assistant under abuse", { skip: withoutCluster }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(1)));
  after(() => cluster?.stop());

  test("by default the model only receives files embedded in the message", async (t) => {
    const app = await assistant(t, cluster);
    const urls = ["http://127.0.0.1/huge", "data:broken", "data:image/png;base64,AAAA"];
    for (const url of urls) await app.send("sam", { parts: [file(url)] });
    assert.equal(await ask(app, [file(urls[0])]), 400);
    assert.deepEqual(await nextPrompt(app), [NO_FILE, NO_FILE, "user: file", "user: Hi"]);
  });

  test("a prompt includes the latest 20 allowed files", async (t) => {
    const app = await assistant(t, cluster);
    for (const host of ["own", "own", "other"]) {
      await app.send("sam", { parts: Array(15).fill(file(`http://${host}`)) });
    }
    const messages = await loadMessages(app.backend, app.room, { allowFile: ({ host }) => host === "own" });
    assert.deepEqual(messages.map(({ parts }) => parts.filter(({ url }) => url).length), [5, 15, 0]);
  });

  test("a file that fails to load breaks two responses but no later ones", async (t) => {
    const app = await assistant(t, cluster);
    app.options.allowFile = () => true;
    for (const parts of [[file("http://127.0.0.1/gone")], [hi]]) await ask(app, parts).then(app.ended);
    assert.deepEqual([(await nextPrompt(app))[0], (await nextPrompt(app))[0]], [NO_FILE, NO_FILE]);
    assert.equal(app.errors.length, 2);
  });

  test("a prompt contains no blank messages or lone surrogates", async (t) => {
    const app = await assistant(t, cluster);
    for (const body of [" ", { parts: [{ type: "data-card" }] }, "😀\ud800"]) await app.send("sam", body);
    assert.deepEqual(await nextPrompt(app), ["user: [No text.]", "user: [No text.]", "user: 😀\ufffd", "user: Hi"]);
  });

  test("non-object metadata is omitted", async (t) => {
    const app = await assistant(t, cluster);
    for (const metadata of ["long", [1, 2], null, { mood: 1 }]) await app.send("sam", { parts: [hi], metadata });
    const fields = (await loadMessages(app.backend, app.room)).map(({ metadata }) => Object.keys(metadata).join());
    assert.deepEqual(fields, ["ringpost", "ringpost", "ringpost", "mood,ringpost"]);
  });

  test("a response is not cloned for every chunk", async (t) => {
    const app = await assistant(t, cluster);
    app.options.answer = () => ReadableStream.from(Array(200).fill({ type: "data-row", data: 1 }));
    await ask(app).then(app.ended);
    const { mock } = t.mock.method(globalThis, "structuredClone");
    assert.equal((await loadMessages(app.backend, app.room))[1].parts.length, 200);
    assert.ok(mock.callCount() < 20, `${mock.callCount()} copies`);
  });

  test("a response keeps the content preceding a chunk that the AI SDK rejects", async (t) => {
    const app = await assistant(t, cluster);
    const deltas = ["known", "unknown"].map((id) => ({ type: "text-delta", id, delta: id }));
    app.options.answer = () => ReadableStream.from([{ type: "text-start", id: "known" }, ...deltas]);
    await ask(app).then(app.ended);
    assert.deepEqual((await loadMessages(app.backend, app.room)).map(textOf), ["Hi", "known"]);
  });

  test("rejecting a non-member takes one request in a large room, and every member is found", async (t) => {
    const counted = t.mock.fn(fetch);
    const app = await assistant(t, cluster, { fetch: counted });
    app.options.answer = undefined;
    const unusualNames = ["z", "z😀", "z z", "$backends", "~anonx", "mz"];
    await app.backend.updateMembers(app.room, { add: Array.from({ length: 1000 }, (_, index) => `m${index}`) });
    await app.backend.updateMembers(app.room, { add: unusualNames });
    counted.mock.resetCalls();
    assert.deepEqual([await ask(app, [hi], "eve"), counted.mock.callCount()], [403, 1]);
    for (const user of ["alice", "m999", ...unusualNames]) assert.equal(await ask(app, [hi], user), 200, user);
  });
});
