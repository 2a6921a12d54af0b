// Plays one generated scenario twice: on the AI SDK's default transport, which is the reference,
// and on a room. The reference goes first in each step, and the room replays its responses.

import { mount } from "./react.js";

import assert from "node:assert/strict";
import { isDeepStrictEqual } from "node:util";

import { Chat, useChat } from "@ai-sdk/react";
import * as ai from "ai";
import { createElement as h } from "react";
import { useRoomSync, useRoomTransport } from "ringpost/ai";
import { relay, respond } from "ringpost/ai/backend";
import { RingpostProvider } from "ringpost/react";

import { WebSocket } from "./platform.js";
import { expectedPrompt } from "./prompt.js";
import { BODIES, PAUSE, Scenario, THROW } from "./scenario.js";
import { until, within } from "./wait.js";

const USER = "alice";
const STEPS = 6;
/** The prefix of the IDs that the reference generates. Only these may differ in the room. */
const GENERATED = "generated-";
/** The message of the model's exceptions, and what pages see instead. */
const [EXCEPTION, MASKED] = ["The key sk-1 is wrong.", "An error occurred."];
const UNAVAILABLE = "The model is unavailable.";

const asJson = (value) => JSON.parse(JSON.stringify(value));

const sendAutomaticallyWhen = (chat) =>
  ai.lastAssistantMessageIsCompleteWithApprovalResponses(chat) ||
  ai.lastAssistantMessageIsCompleteWithToolCalls(chat);

/** Returns what a user sees. */
const viewOf = ({ messages, status, error }) => asJson({ messages, status, error: error?.message });

function firstDifference(actual, expected) {
  if (!actual || !expected || typeof actual !== "object" || typeof expected !== "object") {
    const short = (value) => JSON.stringify(value)?.slice(0, 120);
    return `: ${short(actual)} instead of ${short(expected)}`;
  }
  const keys = Object.keys({ ...actual, ...expected });
  const key = keys.find((key) => !isDeepStrictEqual(actual[key], expected[key]));
  return `/${key}${firstDifference(actual[key], expected[key])}`;
}

/** Lists the IDs and part counts of the messages in a value. */
function outline(value) {
  const messages = value?.messages ?? (Array.isArray(value) ? value : []);
  return messages.map(({ id, type, parts }) => (parts ? `${id}(${parts.length})` : type)).join(" ");
}

/** A one-to-one mapping between the IDs that the two sides have generated. */
class Ids {
  #toReference = new Map();

  /** Returns `actual` with the reference's IDs. New pairs are kept only if the values are equal. */
  translate(actual, expected) {
    const pairs = new Map(this.#toReference);
    const visit = (value, other) => {
      if (value && typeof value === "object") {
        const copy = Array.isArray(value) ? [] : {};
        for (const [key, item] of Object.entries(value)) copy[key] = visit(item, other?.[key]);
        return copy;
      }
      const isGenerated = typeof other === "string" && other.startsWith(GENERATED);
      if (isGenerated && !pairs.has(value) && ![...pairs.values()].includes(other)) {
        pairs.set(value, other);
      }
      return pairs.get(value) ?? value;
    };
    const translated = visit(actual, expected);
    if (isDeepStrictEqual(translated, expected)) this.#toReference = pairs;
    return translated;
  }
}

/** Yields a response's chunks. After a marker, it waits for `hold`. */
async function* streamOf(chunks, hold) {
  for (const chunk of chunks) {
    yield chunk;
    if (chunk.type === PAUSE.type || chunk.type === THROW.type) await hold(chunk.type);
    if (chunk.type === THROW.type) throw new Error(EXCEPTION);
  }
}

/**
 * If a `start` changes the ID of a message that has content, `useChat` adds a second message, which
 * the app's database does not get. The room shows one, as if the last ID had come first.
 */
function withOneId(chunks) {
  const messageId = chunks.findLast((chunk) => chunk.messageId)?.messageId;
  const first = chunks.find(({ transient }) => !transient);
  const named = chunks.map((chunk) => (chunk.messageId ? { ...chunk, messageId } : chunk));
  return !messageId || first.messageId ? named : [{ type: "start", messageId }, ...named];
}

/** A chat without Ringpost. It records everything that the room must reproduce. */
class Reference {
  requests = [];
  responses = [];
  /** The arguments of `onData` and `onToolCall`. */
  callbacks = [];
  /** The latest response for each message ID. */
  #responseOf = new Map();
  #finished = 0;

  constructor(id, scenario, bodyOf) {
    let [ids, request] = [0, undefined];
    const prepareSendMessagesRequest = (options) => {
      request = asJson(options);
      return { body: bodyOf?.(options) };
    };
    const fetch = async (_, { body, signal }) => {
      this.requests.push(JSON.parse(body));
      const response = scenario.response(request);
      this.responses.push(response);
      response.prompt = this.#promptFor(request.messages);
      // An exception discards the chunks that are still on their way.
      const hold = async (type) => {
        await until("the marker arrives", () => response.marker === type);
        if (!response.stopOn) return;
        await this.chat.stop();
        signal.throwIfAborted();
      };
      const chunks = withOneId(asJson(response.chunks));
      return toHttp(response, ReadableStream.from(streamOf(chunks, hold)));
    };
    this.chat = new Chat({
      id,
      transport: new ai.DefaultChatTransport({ fetch, prepareSendMessagesRequest }),
      generateId: () => `${GENERATED}${++ids}`,
      sendAutomaticallyWhen,
      onToolCall: ({ toolCall }) => void this.callbacks.push(asJson(toolCall)),
      onData: (part) => {
        this.callbacks.push(asJson(part));
        if ([PAUSE.type, THROW.type].includes(part.type)) this.responses.at(-1).marker = part.type;
        if (part.type === PAUSE.type) this.responses.at(-1).paused = asJson(this.chat.messages);
      },
      onFinish: ({ message }) => {
        this.#responseOf.set(message.id, this.responses.at(-1));
        this.#finished += 1;
      },
    });
  }

  /** Returns the prompt that `respond` must build for these messages. */
  #promptFor(messages) {
    const endingOf = ({ id }) => this.#responseOf.get(id)?.ending;
    const hasLostFiles = (index) => {
      const later = messages.slice(index, -1).filter(({ role }) => role === "assistant");
      return later.map(endingOf).join().includes("failed,failed");
    };
    return expectedPrompt(messages, endingOf, hasLostFiles);
  }

  /** Forgets the requests so far, which the room is not to repeat. */
  migrate() {
    [this.requests, this.responses, this.callbacks, this.#finished] = [[], [], [], 0];
  }

  async perform(action) {
    const before = this.#finished;
    await action(this.chat);
    await until("the reference is idle", () => {
      const isDone = this.responses.at(-1)?.ending || !sendAutomaticallyWhen(this.chat);
      return this.#finished > before && this.#finished === this.requests.length && isDone;
    });
  }
}

function toHttp({ status }, stream) {
  if (status) return new Response(UNAVAILABLE, { status });
  return ai.createUIMessageStreamResponse({ stream });
}

/** The same chat in a room: a route that calls `relay` or `respond`, and any number of pages. */
class Run {
  #t;
  #backend;
  #url;
  #room;
  #api;
  #reference;
  #ids = new Ids();
  #requests = [];
  #prompts = [];
  #copies = [];
  #errors = [];
  #callbacks = [];
  /** The functions that resume paused responses. */
  #paused = new Map();
  #pages = new Set();
  #bodyOf;
  /** The messages in the app's database, if it has one. Pages begin with them. */
  saved;

  constructor(t, { backend, url, room, api, bodyOf }, reference) {
    this.#bodyOf = bodyOf;
    this.#api = api;
    this.#t = t;
    this.#backend = backend;
    this.#url = url;
    this.#room = room;
    this.#reference = reference;
  }

  async open() {
    const page = { isActing: false };
    const room = this.#room;
    const fetch = (_, { body }) => this.#route(JSON.parse(body));
    const onToolCall = ({ toolCall }) => void this.#callbacks.push(asJson(toolCall));
    const onData = (part) => void (page.isActing && this.#callbacks.push(asJson(part)));
    const prepareSendMessagesRequest = this.#bodyOf && ((all) => ({ body: this.#bodyOf(all) }));
    const messages = structuredClone(this.saved);
    function Page() {
      const transport = useRoomTransport(room, { fetch, prepareSendMessagesRequest });
      const callbacks = { sendAutomaticallyWhen, onToolCall, onData };
      page.chat = useChat({ id: room, messages, transport, ...callbacks });
      page.conversation = useRoomSync(page.chat, transport);
    }
    const { unmount } = mount(
      this.#t,
      h(RingpostProvider, { url: this.#url, user: USER, WebSocket }, h(Page)),
    );
    page.close = () => (this.#pages.delete(page), unmount());
    this.#pages.add(page);
    await until("the room is loaded", () => page.conversation?.status === "live");
    return page;
  }

  close() {
    for (const resume of this.#paused.values()) resume();
    for (const page of this.#pages) page.close();
  }

  async #route(body) {
    const { ringpost, ...ofApp } = body;
    // The standard body needs a hint only for messages that the room lacks.
    const index = this.#requests.push(this.#bodyOf || this.saved ? ofApp : body) - 1;
    const last = body.message ?? body.messages?.at(-1);
    const response = this.#reference.responses[index];
    assert.ok(response, "the reference has not sent this request");
    const chunks = asJson(response.chunks);
    for (const chunk of chunks) {
      if (chunk.messageId && response.isContinuation) chunk.messageId = last.id;
    }
    const isHttp = response.isHttp && this.#api === "relay";
    const seen = this.#callbacks.length;
    const hasThrowArrived = () => this.#callbacks.slice(seen).some(({ type }) => type === THROW.type);
    const stream = streamOf(chunks, async (type) => {
      if (type === PAUSE.type) await new Promise((resume) => this.#paused.set(response, resume));
      else if (isHttp) await until("the marker arrives", hasThrowArrived);
    });
    const options = {
      room: this.#room,
      user: USER,
      body,
      waitUntil: (ended) => this.#copies.push(ended),
      onError: (error) => this.#errors.push(error),
    };
    if (this.#api === "relay") {
      const source = () => (isHttp ? toHttp(response, ReadableStream.from(stream)) : stream);
      return relay(this.#backend, options, source);
    }
    const answer = ({ messages }) => {
      this.#prompts[index] = messages;
      if (response.status) throw new Error(EXCEPTION);
      return stream;
    };
    return respond(this.#backend, { ...options, answer, allowFile: () => true });
  }

  /** Returns whether the app's function throws, in this response. */
  #throws({ chunks, status, stopOn }) {
    return status ? this.#api === "respond" : chunks.includes(THROW) && !stopOn;
  }

  /** Waits until `read` returns `expected`, and otherwise fails with the difference. */
  async #expect(what, read, expected) {
    const actual = () => this.#ids.translate(asJson(read()), expected);
    await until(what, () => isDeepStrictEqual(actual(), expected)).catch(() => {});
    const found = actual();
    if (isDeepStrictEqual(found, expected)) return;
    const outlines = `actual: ${outline(found)}\nexpected: ${outline(expected)}`;
    throw new Error(`${what} differs at ${firstDifference(found, expected)}\n${outlines}`);
  }

  /** Performs an action that the reference has completed, and compares the results. */
  async perform(action, page, other) {
    const reference = this.#reference;
    const responses = reference.responses.slice(this.#requests.length);
    [page.isActing, other.isActing] = [true, false];
    const acted = action(page.chat);
    for (const response of responses) {
      const index = reference.responses.indexOf(response);
      const request = () => this.#requests[index] ?? null;
      await this.#expect(`request ${index}`, request, reference.requests[index]);
      if (this.#api === "respond") {
        await this.#expect(`prompt ${index}`, () => this.#prompts[index] ?? null, response.prompt);
      }
      if (response.paused) await this.#compareMidStream(response, page, other);
    }
    await within("the action ends", acted);
    const view = viewOf(reference.chat);
    if (this.#throws(responses.at(-1))) view.error = MASKED;
    await this.#expect("the asking page", () => viewOf(page.chat), view);
    await within("the copies are complete", Promise.all(this.#copies));

    // Only the asking page is sure to have an `error`. Others find it with `originOf`.
    const idle = { messages: view.messages, isBusy: false };
    const idleViewOf = ({ chat }) => ({
      messages: chat.messages,
      isBusy: !["ready", "error"].includes(chat.status),
    });
    await this.#expect("the second device", () => idleViewOf(other), idle);
    this.saved &&= asJson(page.chat.messages);
    const reloaded = await this.open();
    await this.#expect("the reloaded page", () => idleViewOf(reloaded), idle);
    // By now, the room has been merged into the asking page too.
    await this.#expect("the asking page, after the merge,", () => viewOf(page.chat), view);
    await this.#expect("the list of callbacks", () => this.#callbacks, reference.callbacks);
    assert.equal(this.#requests.length, reference.requests.length, "the number of requests");
    const exceptions = reference.responses.filter((response) => this.#throws(response));
    assert.deepEqual(this.#errors, exceptions.map(() => new Error(EXCEPTION)));
    return reloaded;
  }

  async #compareMidStream(response, page, other) {
    const { paused, isThrottled, stopOn } = response;
    await this.#expect("the asking page, mid-stream,", () => page.chat.messages, paused);
    this.saved &&= asJson(page.chat.messages.slice(0, response.isContinuation ? undefined : -1));
    const reloaded = await this.open();
    for (const [name, follower] of [["second device", other], ["reloaded page", reloaded]]) {
      await this.#expect(`the ${name}'s status`, () => follower.chat.status, "streaming");
      if (isThrottled) continue;
      const read = () => asFollowed(follower.chat.messages);
      await this.#expect(`the ${name}, mid-stream,`, read, asFollowed(paused));
    }
    const resume = await until("the response is paused", () => this.#paused.get(response));
    if (stopOn) await { page, other, reloaded }[stopOn].chat.stop();
    else resume();
    if (stopOn === "reloaded") await within("the model is stopped", Promise.all(this.#copies));
    reloaded.close();
  }
}

/**
 * Removes what differs until a followed response ends. Its calls are `providerExecuted`, so that
 * the page runs no tools. It keeps the ID that it had when the page began to follow it.
 */
function asFollowed(messages) {
  const copy = asJson(messages);
  delete copy.at(-1)?.id;
  for (const part of copy.at(-1)?.parts ?? []) delete part.providerExecuted;
  return copy;
}

/**
 * Plays the scenario of a seed. Rejects at the first difference. `body` is a key of `BODIES`. With
 * `hasHistory`, the app has a database, and the chat has begun before it had a room.
 */
export async function play(t, { backend, url, seed, api, body, hasHistory }) {
  const room = crypto.randomUUID();
  const bodyOf = BODIES[body];
  const scenario = new Scenario(seed, { hasPrompt: body !== "a body for each trigger" });
  const reference = new Reference(room, scenario, bodyOf);
  const run = new Run(t, { backend, url, room, api, bodyOf }, reference);
  const steps = [];
  await backend.addMember(room, USER);
  try {
    if (hasHistory) {
      for (const _ of [1, 2, 3]) {
        await reference.perform(scenario.action(reference.chat.messages, "send").action);
      }
      for (const side of [reference, scenario]) side.migrate();
      run.saved = asJson(reference.chat.messages);
    }
    let [page, other] = await Promise.all([run.open(), run.open()]);
    while (steps.length < STEPS) {
      const { name, action } = scenario.action(reference.chat.messages);
      steps.push(name);
      await reference.perform(action);
      let spare = await run.perform(action, page, other);
      const move = scenario.pick(["stay", "stay", "switch device", "reload"]);
      if (move === "switch device") [page, other] = [other, page];
      if (move === "reload") [page, spare] = [spare, page];
      if (move !== "stay") steps[steps.length - 1] += `, then ${move}`;
      spare.close();
    }
  } catch (error) {
    const { chunks = [], ending = "complete" } = reference.responses.at(-1) ?? {};
    const types = chunks.map(({ type }) => type).join(" ");
    const context = `steps: ${steps.join("; ")}\nlast response (${ending}): ${types}`;
    throw new Error(`RINGPOST_SIM_SEED=${seed}\n${context}\n${error.message}`, { cause: error });
  } finally {
    run.close();
  }
}
