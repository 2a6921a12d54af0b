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
  return (await app.post(user, { id: app.room, trigger: "submit-message", message })).status;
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

  test("a member cannot pass options to the provider", async (t) => {
    const app = await assistant(t, cluster);
    await app.send("sam", { parts: [{ ...hi, providerMetadata: { provider: { cache: true } } }] });
    assert.deepEqual((await loadMessages(app.backend, app.room))[0].parts, [hi]);
  });

  test("a chat that version 0.3 has written keeps its regenerations and continuations", async (t) => {
    const app = await assistant(t, cluster);
    const respond = (id, text, fields) => {
      const header = { type: "ringpost-answer", askedBy: "alice", ...fields };
      const chunks = [{ type: "text-start", id: "t" }, { type: "text-delta", id: "t", text }];
      return app.send("assistant", [header, { type: "start" }, ...chunks], { id });
    };
    await app.send("alice", { parts: [hi] });
    await respond("1", "old");
    await respond("2", "new", { replaces: ["assistant/1"] });
    await respond("3", "more", { continues: "2" });
    assert.deepEqual((await loadMessages(app.backend, app.room)).map(textOf), ["Hi", "new\n\nmore"]);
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
});
