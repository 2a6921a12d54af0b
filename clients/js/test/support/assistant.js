// Test harness for `ringpost/ai`. Uses the real AI SDK on both the frontend and the backend, with a
// model whose output is scripted by the test.

import { mount } from "./react.js";

import { useChat } from "@ai-sdk/react";
import * as ai from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { createElement as h } from "react";
import { useRoomSync, useRoomTransport } from "ringpost/ai";
import { respond, textOf } from "ringpost/ai/backend";
import { createBackend } from "ringpost/backend";
import { RingpostProvider } from "ringpost/react";
import { z } from "zod";

import { until } from "./wait.js";

/** One model invocation. The test writes its output. */
class Call {
  #controller;
  #hasText = false;
  stream = new ReadableStream({ start: (controller) => (this.#controller = controller) });

  constructor({ prompt, abortSignal }) {
    this.prompt = prompt;
    this.signal = abortSignal;
    abortSignal.addEventListener("abort", () => this.#controller.error(abortSignal.reason));
  }

  /** The prompt, formatted as one line per message. */
  get lines() {
    const short = (part) => part.text ?? part.output?.type ?? part.type;
    return this.prompt.map(({ role, content }) => `${role}: ${content.map(short).join(", ")}`);
  }

  write(...parts) {
    for (const part of parts) this.#controller.enqueue(part);
    return this;
  }

  say(delta) {
    if (!this.#hasText) this.write({ type: "text-start", id: "t" });
    this.#hasText = true;
    return this.write({ type: "text-delta", id: "t", delta });
  }

  use(toolName, input = {}, toolCallId = toolName) {
    return this.write({ type: "tool-call", toolCallId, toolName, input: JSON.stringify(input) });
  }

  end(unified = "stop") {
    if (this.#hasText) this.write({ type: "text-end", id: "t" });
    this.write({ type: "finish", finishReason: { unified }, usage: { inputTokens: {}, outputTokens: {} } });
    this.#controller.close();
  }
}

/** Returns a scripted model, its recorded calls, and a function that waits for the next call. */
export function scriptedModel() {
  const calls = [];
  let taken = 0;
  const model = new MockLanguageModelV4({
    async doStream(options) {
      calls.push(new Call(options));
      return { stream: calls.at(-1).stream };
    },
  });
  const nextCall = async () => (await until("the model is called", () => calls[taken])) && calls[taken++];
  return { model, calls, nextCall };
}

let rooms = 0;

/** Creates a room whose members are alice and sam, and an assistant backend that serves it. */
export async function assistant(t, cluster, backendOptions) {
  const nodes = cluster.running.map((node) => `http://${node.adminAddress}`);
  const backend = createBackend({ nodes, ...backendOptions });
  const { model, ...script } = scriptedModel();
  const inputSchema = z.object({ euros: z.number().optional() });
  const tools = {
    refund: { inputSchema, execute: ({ euros }) => (app.refunds.push(euros), app.refunding ?? "refunded") },
    search: { inputSchema, execute: () => app.found },
    locate: { inputSchema },
  };
  async function answer({ messages, abortSignal }) {
    const result = ai.streamText({
      ...{ model, tools, abortSignal, toolApproval: { refund: "user-approval" }, stopWhen: ai.stepCountIs(5) },
      messages: await ai.convertToModelMessages(messages),
      onError,
    });
    return ai.toUIMessageStream({ stream: result.stream, sendSources: true });
  }
  const onError = (error) => app.errors.push(error);
  const responses = [];
  const waitUntil = (ended) => responses.push(ended);
  const app = {
    ...{ ...script, backend, room: `chat-${++rooms}`, refunds: [], errors: [], requests: [], found: "nothing" },
    /** Extra options to pass to `respond`. */
    options: {},
    post: (user, body) =>
      respond(backend, { room: app.room, user, body, answer, onError, waitUntil, ...app.options }),
    ended: () => Promise.all(responses),
    stored: async () => (await backend.getRoomMessages(app.room)).messages,
    send: (from, body, more) => backend.send({ from, to: { room: app.room }, body, ...more }),
    open: (options) => openPage(t, app, { url: cluster.running.map(({ url }) => url), ...options }),
  };
  await backend.updateMembers(app.room, { add: ["alice", "sam"] });
  t.after(async () => {
    await createBackend({ nodes }).eraseRoom(app.room);
    await app.ended();
  });
  return app;
}

/** Mounts `useChat` and waits until the room has loaded. */
async function openPage(t, app, { user = "alice", url, pageSize, WebSocket, bodyOf, ...chatOptions }) {
  const page = {
    renders: 0,
    texts: () => page.chat.messages.map(textOf),
    calls: () => page.chat.messages.flatMap(({ parts }) => parts.filter(ai.isToolUIPart)),
    ask: (text) => (page.chat.sendMessage({ text }), app.nextCall()),
    goTo: (room) => page.render(element(room)),
    /** Waits until the chat has the given status and message texts. */
    shows: (status, ...texts) => page.has([status, ...texts], () => [page.chat.status, ...page.texts()]),
    /** Waits until the chat is ready and its tool calls are in the given states. */
    showsCalls: (...states) =>
      page.has(["ready", ...states], () => [page.chat.status, ...page.calls().map(({ state }) => state)]),
    has: (expected, read) =>
      until("", () => JSON.stringify(read()) === JSON.stringify(expected)).catch(() => {
        const short = (value) => JSON.stringify(value).slice(0, 300);
        throw new Error(`the page shows ${short(read())}, not ${short(expected)}`, { cause: page.chat.error });
      }),
  };
  function fetch(_, { body }) {
    app.requests.push(JSON.parse(body));
    return app.post(user, bodyOf?.(JSON.parse(body)) ?? JSON.parse(body));
  }
  const sendAutomaticallyWhen = (chat) =>
    ai.lastAssistantMessageIsCompleteWithApprovalResponses(chat) ||
    ai.lastAssistantMessageIsCompleteWithToolCalls(chat);
  function Chat({ room }) {
    const transport = useRoomTransport(room, { fetch, pageSize });
    const forAi6 = { experimental_throttle: chatOptions.throttle };
    page.chat = useChat({ id: room, transport, sendAutomaticallyWhen, ...forAi6, ...chatOptions });
    page.conversation = useRoomSync(page.chat, transport);
    page.renders += 1;
  }
  const element = (room) =>
    h(RingpostProvider, { url, user, backoffFirstMs: 100, ...(WebSocket && { WebSocket }) }, room && h(Chat, { room }));
  Object.assign(page, mount(t, element(app.room)));
  await until("the room is loaded", () => ["live", "absent"].includes(page.conversation?.status));
  return page;
}
