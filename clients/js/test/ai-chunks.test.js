// The stored form of an answer.

import assert from "node:assert/strict";
import { test } from "node:test";
import { readUIMessageStream } from "ai";

import { ChunkReader, textOf, toParts } from "../src/ai/chunks.js";

/** Stores chunks as a node does, and reads a new copy of the body after each append. */
async function store(chunks) {
  const [body, read, reader] = [[], [], new ChunkReader()];
  for await (const delta of toParts(chunks)) {
    if (typeof delta === "string") body.at(-1).text += delta;
    else body.push(delta);
    if (body.length < 1000) read.push(...reader.read(structuredClone(body)));
  }
  return { body, read };
}

async function messageOf(chunks) {
  const stream = ReadableStream.from(chunks);
  return (await Array.fromAsync(readUIMessageStream({ stream, terminateOnError: true }))).at(-1);
}

const starts = [
  { type: "text-start", id: "0" },
  { type: "reasoning-start", id: "0" },
  { type: "text-start", id: "1" },
  { type: "tool-input-start", toolCallId: "0", toolName: "note" },
  { type: "tool-input-delta", toolCallId: "0", inputTextDelta: '{"text":"' },
];
const round = (delta, more) => [
  { type: "text-delta", id: "0", delta, ...more },
  { type: "reasoning-delta", id: "0", delta: `(${delta})` },
  { type: "text-delta", id: "1", delta: delta.toUpperCase() },
  { type: "tool-input-delta", toolCallId: "0", inputTextDelta: delta },
];

test("the AI SDK builds the same message from interleaved chunks, read live or afterward", async () => {
  const signed = { providerMetadata: { maker: { signature: "s" } } };
  const data = { type: "data-note", data: "x".repeat(9000) };
  const chunks = [...starts, ...round("a"), ...round("b", signed), ...round("c"), data, ...round(""), ...round("d")];
  const { body, read } = await store(chunks);
  assert.deepEqual(await messageOf(read), await messageOf(chunks));
  assert.deepEqual(await messageOf(new ChunkReader().read(body)), await messageOf(chunks));
  assert.equal(textOf(body), "abcd\n\nABCD");
});

test("20,000 interleaved tokens at 200 per second use less than half of the open message limit", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  function* chunks() {
    yield* starts;
    for (; now < 100_000; now += 20) yield* round("word");
  }
  const { body } = await store(chunks());
  assert.ok(JSON.stringify(body).length < 256 * 1024);
  assert.ok(body.length > 1000, "tokens must not be buffered until the end");
});

test("an unknown chunk type passes through unchanged, even with a `text` field", async () => {
  const chunks = [starts[0], round("a")[0], { type: "hologram", text: "x" }, round("b")[0]];
  assert.deepEqual((await store(chunks)).read, chunks);
});

test("textOf omits reset steps and returns an empty string for a malformed body", async () => {
  const step = (text) => [{ type: "start-step" }, starts[0], round(text)[0]];
  const { body } = await store([...step("a"), ...step("b"), { type: "reset-step" }, ...step("c")]);
  assert.equal(textOf(body), "a\n\nc");
  for (const body of [undefined, null, 7, { parts: 7 }, [null, { type: "text", text: {} }]]) {
    assert.equal(textOf(body), "");
  }
});
