// Generates user actions and response streams from a seed.

import { isDeepStrictEqual } from "node:util";

import { isToolUIPart } from "ai";

/** The room's side holds the response after this chunk, so that pages can be compared live. */
export const PAUSE = { type: "data-pause", data: null, transient: true };
/** The stream throws after this chunk has arrived. */
export const THROW = { type: "data-throw", data: null, transient: true };
/** The chunks after which a response can be paused or stopped. */
const PAUSABLE = /^(text-delta|reasoning-delta|tool-input-delta|tool-input-available)$/;

const DEVICES = ["page", "other", "reloaded"];
const WORDS = ["Paris", "Rome ", " ", "\n\n", "é", "日本語", "🙂", '"quoted"', "\\", "\u2028"];
const FILES = [
  { type: "file", mediaType: "image/png", url: "data:image/png;base64,iVBORw0KGgo=" },
  { type: "file", mediaType: "application/pdf", url: "https://example.com/report.pdf" },
  { type: "file", mediaType: "image/png", url: `data:image/png;base64,${"QUJD".repeat(3000)}` },
];

/** The values of `prepareSendMessagesRequest` in the AI SDK's documentation and templates. */
export const BODIES = {
  "the standard body": undefined,
  "the last message": ({ id, messages }) => ({ id, message: messages.at(-1) }),
  "the last message in a list": ({ id, messages }) => ({ id, messages: messages.slice(-1) }),
  "the last few messages": ({ messages, trigger, messageId }) => {
    return { messages: messages.slice(-3), trigger, messageId };
  },
  "a body for each trigger": ({ id, messages, trigger, messageId }) =>
    trigger === "submit-message"
      ? { trigger: "submit-user-message", id, message: messages.at(-1), messageId }
      : { trigger: "regenerate-assistant-message", id, messageId },
  "the chatbot template's body": ({ id, messages, body }) => {
    const isDecided = ({ state }) => ["approval-responded", "output-denied"].includes(state);
    const last = messages.at(-1);
    const sendsAll = last.role !== "user" || messages.some(({ parts }) => parts.some(isDecided));
    return { id, ...(sendsAll ? { messages } : { message: last }), ...body };
  },
};

export class Scenario {
  #state;
  #ids = 0;
  /** Every list of messages that the chat has shown after a step. */
  #branches = [];
  /** The same lists, with the IDs of the room's side. */
  #roomBranches = [];
  #hasFailed = false;
  #throttled = new WeakSet();
  /** The actions that the app does not offer. */
  #without;

  /** Without `hasPrompt`, a regeneration does not send its prompt, and so cannot change it. */
  constructor(seed, { hasPrompt }) {
    this.#state = seed;
    this.#without = hasPrompt ? [] : ["edit and regenerate"];
  }

  /** Mulberry32. */
  #below(bound) {
    let bits = (this.#state = (this.#state + 0x6d2b79f5) | 0);
    bits = Math.imul(bits ^ (bits >>> 15), bits | 1);
    bits ^= bits + Math.imul(bits ^ (bits >>> 7), bits | 61);
    return ((bits ^ (bits >>> 14)) >>> 0) % bound;
  }

  pick(items) {
    return items[this.#below(items.length)];
  }

  #oneIn(count) {
    return this.#below(count) === 0;
  }

  #sometimes(fields) {
    return this.#oneIn(3) ? fields : {};
  }

  #several(max, create) {
    return Array.from({ length: 1 + this.#below(max) }, create);
  }

  #id(prefix) {
    return `${prefix}-${++this.#ids}`;
  }

  #text() {
    return this.#several(3, () => this.pick(WORDS)).join("");
  }

  #value() {
    return this.pick([{ city: this.#text() }, { list: [1, null, { deep: true }] }, { count: 0 }]);
  }

  #provider() {
    return this.#sometimes({ providerMetadata: { acme: { signature: this.#id("signature") } } });
  }

  /**
   * Returns a user's next action, which sends at least one request. It refers to messages by
   * position, because each side generates its own IDs.
   */
  action(messages, chosen) {
    const step = this.#branches.push(structuredClone(messages)) - 1;
    const waiting = (messages.at(-1)?.parts ?? []).filter(isWaiting);
    const canDecide = waiting.length > 0 && !this.#hasFailed;
    const names = ["send", "send", "edit", "edit and regenerate", "regenerate", "switch branch"];
    const offered = names.map((name) => (this.#without.includes(name) ? "regenerate" : name));
    if (step === 0) chosen = "send";
    const name = chosen ?? (canDecide && !this.#oneIn(5) ? "decide" : this.pick(offered));
    const perform = this.#actions(messages, waiting)[name]();
    const action = (chat) => {
      const side = chat.setMessages ? this.#roomBranches : this.#branches;
      side[step] = structuredClone(chat.messages);
      const setMessages = chat.setMessages ?? ((messages) => (chat.messages = messages));
      return perform(chat, setMessages, side);
    };
    return { name, action };
  }

  /** Continues as an app whose database has the chat so far, and keeps no other branches. */
  migrate() {
    this.#without.push("switch branch");
    // Only the room could prove who may approve.
    this.#hasFailed = true;
  }

  #actions(messages, waiting) {
    const prompts = [...messages.keys()].filter((index) => messages[index].role === "user");
    const prompt = this.#prompt();
    const options = this.#sometimes({ body: { model: "large" } });
    const send = (chat, more) => chat.sendMessage({ ...structuredClone(prompt), ...more }, options);
    return {
      send: () => (chat) => send(chat),
      edit: () => {
        const index = this.pick(prompts);
        return (chat) => send(chat, { messageId: chat.messages[index].id });
      },
      "edit and regenerate": () => {
        const index = this.pick(prompts);
        const parts = [{ type: "text", text: this.#text() }];
        const change = { parts, ...this.#sometimes({ id: this.#id("edited") }) };
        return (chat, setMessages) => {
          setMessages([...chat.messages.slice(0, index), { ...chat.messages[index], ...change }]);
          return chat.regenerate(options);
        };
      },
      regenerate: () => {
        const index = this.#oneIn(2) ? undefined : this.#below(messages.length);
        return (chat) => chat.regenerate({ messageId: chat.messages[index]?.id, ...options });
      },
      "switch branch": () => {
        // Like a branch picker, never go back to a response as it was before its continuation.
        const latest = new Map(this.#branches.flat().map((message) => [message.id, message]));
        const isCurrent = (message) =>
          message.role === "user" || isDeepStrictEqual(message, latest.get(message.id));
        const steps = [...this.#branches.keys()];
        const step = this.pick(steps.filter((step) => this.#branches[step].every(isCurrent)));
        return (chat, setMessages, branches) => {
          setMessages(structuredClone(branches[step]));
          return send(chat);
        };
      },
      decide: () => {
        const decisions = waiting.map((call) => this.#decision(call));
        return async (chat) => {
          for (const decide of decisions) await decide(chat);
        };
      },
    };
  }

  #prompt() {
    const text = this.#text();
    const content = this.pick([
      { text },
      { text },
      { text, files: [{ ...this.pick(FILES), filename: "attachment" }] },
      { files: [this.pick(FILES)] },
      { parts: [{ type: "text", text }, { type: "data-selection", data: this.#value() }] },
    ]);
    return { ...content, ...this.#sometimes({ metadata: this.#value() }) };
  }

  #decision({ state, toolCallId, approval }) {
    if (state === "approval-requested") {
      const reason = this.#sometimes({ reason: this.#text() });
      const response = { id: approval.id, approved: !this.#oneIn(3), ...reason };
      return (chat) => chat.addToolApprovalResponse(response);
    }
    const failure = { state: "output-error", errorText: this.#text() };
    const result = this.#oneIn(4) ? failure : { output: this.#value() };
    return (chat) => chat.addToolOutput({ tool: "locate", toolCallId, ...structuredClone(result) });
  }

  /**
   * Returns the response to a request. `isThrottled` means that the room may lag behind at the
   * pause, because it stores interleaved deltas and replaced parts at a limited rate. `stopOn`
   * names the device whose user presses Stop at the pause.
   */
  response({ messages, trigger }) {
    this.#hasFailed = true;
    if (this.#oneIn(25)) return { status: 500, isHttp: true, chunks: [], ending: "failed" };
    const last = messages.at(-1);
    const continued = last.role === "assistant" && trigger === "submit-message" ? last : undefined;
    const messageId = continued?.id ?? this.#id("response");
    const metadata = () => this.#sometimes({ messageMetadata: this.#value() });
    const start = { type: "start", ...(this.#oneIn(2) && { messageId }), ...metadata() };
    const chunks = this.#oneIn(8) ? [] : [start];
    // What `createUIMessageStream` writes before it merges the model's stream.
    const hasPrefix = this.#oneIn(3);
    if (hasPrefix) chunks.unshift(...this.#several(3, () => this.#annotation()).flat());
    if (!continued && this.#oneIn(8)) chunks.unshift({ type: "start", messageId: this.#id("own") });
    for (const { state, toolCallId, approval } of continued?.parts ?? []) {
      if (state !== "approval-responded") continue;
      const result = { type: "tool-output-available", output: this.#value() };
      chunks.push({ ...(approval.approved ? result : { type: "tool-output-denied" }), toolCallId });
    }
    const steps = this.#several(2, () => this.#several(3, () => this.#content()).flat());
    if (this.#oneIn(3)) steps.push(this.#several(2, () => this.#waitingCall()).flat());
    else if (!this.#oneIn(4)) steps.push(this.#block("text"));
    // Each of several merged streams has its own `start` and `finish`.
    const isMerged = chunks.includes(start) && this.#oneIn(3);
    for (const step of steps) {
      if (isMerged && step !== steps[0]) chunks.push({ type: "finish" }, { ...start });
      chunks.push({ type: "start-step" }, ...step, { type: "finish-step" });
    }
    chunks.push({ type: "finish", finishReason: "stop", ...metadata() });
    if (this.#oneIn(4)) chunks.push(...this.#annotation());

    this.#hasFailed = this.#oneIn(6);
    if (this.#hasFailed) {
      chunks.length = this.#below(this.#oneIn(3) ? 3 : chunks.length);
      // Whether `useChat` shows an empty last step depends on how often it has copied the message.
      if (hasPrefix && chunks.at(-1)?.type === "start-step") chunks.pop();
      chunks.push(this.pick([{ type: "error", errorText: "The model is overloaded." }, THROW]));
    }
    const pauses = [...chunks.keys()].filter((index) => PAUSABLE.test(chunks[index].type));
    const pause = pauses.length && this.#oneIn(2) ? this.pick(pauses) + 1 : 0;
    if (pause) chunks.splice(pause, 0, PAUSE);
    const isThrottled = chunks.slice(0, pause).some((chunk) => this.#throttled.has(chunk));
    const stopOn = pause && !isThrottled && this.#oneIn(3) && this.pick(DEVICES);
    const ending = stopOn ? "stopped" : this.#hasFailed ? "failed" : undefined;
    this.#hasFailed = Boolean(ending);
    const isHttp = this.#oneIn(2);
    return { chunks, isThrottled, stopOn, ending, isContinuation: Boolean(continued), isHttp };
  }

  #throttle(chunks) {
    for (const chunk of chunks) this.#throttled.add(chunk);
    return chunks;
  }

  #content() {
    return this.pick([
      () => this.#block("text"),
      () => this.#block("reasoning"),
      () => this.#throttle(this.#interleave(this.#block("text"), this.#block("reasoning"))),
      () => this.#serverCall(),
      () => this.#serverCall(),
      ...Array(7).fill(() => this.#annotation()),
    ])();
  }

  /** Returns chunks that an app writes itself, and that need no step. */
  #annotation() {
    const sourceId = this.#id("source");
    const data = (fields) => ({ type: "data-artifact", data: this.#value(), ...fields });
    return this.pick([
      () => [data()],
      () => [data({ transient: true })],
      () => this.#throttle(this.#several(3, () => data({ id: this.pick(["chart", "table"]) }))),
      () => [this.pick(FILES)],
      () => [{ type: "source-url", sourceId, url: "https://example.com/", ...this.#provider() }],
      () => [{ type: "source-document", sourceId, mediaType: "text/plain", title: this.#text() }],
      () => [{ type: "message-metadata", messageMetadata: this.#value() }],
    ])();
  }

  #block(kind) {
    const id = this.#id(kind);
    const delta = () => ({ type: `${kind}-delta`, id, delta: this.#text(), ...this.#provider() });
    return [
      { type: `${kind}-start`, id, ...this.#provider() },
      ...this.#several(3, delta),
      { type: `${kind}-end`, id, ...this.#provider() },
    ];
  }

  #interleave(one, other) {
    const chunks = [];
    while (one.length && other.length) chunks.push(this.pick([one, other]).shift());
    return [...chunks, ...one, ...other];
  }

  #call(toolName, flags) {
    const toolCallId = this.#id("call");
    const call = { toolCallId, toolName, ...flags };
    const input = this.#value();
    const available = { type: "tool-input-available", ...call, input, ...this.#provider() };
    if (this.#oneIn(2)) return [available];
    const json = [...JSON.stringify(input)];
    const deltas = [json.splice(0, this.#below(json.length)), json].map((characters) => ({
      type: "tool-input-delta",
      toolCallId,
      inputTextDelta: characters.join(""),
    }));
    return [{ type: "tool-input-start", ...call }, ...deltas, available];
  }

  #serverCall() {
    const flags = this.pick([{}, {}, { providerExecuted: true }, { dynamic: true }]);
    const chunks = this.#call("search", flags);
    const call = { toolCallId: chunks[0].toolCallId, ...flags };
    const output = () => ({ type: "tool-output-available", ...call, output: this.#value() });
    const preliminary = () => ({ ...output(), preliminary: true });
    if (this.#oneIn(3)) chunks.push(...this.#several(2, preliminary));
    const failure = { type: "tool-output-error", ...call, errorText: this.#text() };
    return [...chunks, this.#oneIn(4) ? failure : output()];
  }

  /** Returns a call of a client tool, or one that needs approval. */
  #waitingCall() {
    if (this.#oneIn(2)) return this.#call("locate");
    const chunks = this.#call("refund");
    const { toolCallId } = chunks[0];
    return [...chunks, { type: "tool-approval-request", toolCallId, approvalId: this.#id("ask") }];
  }
}

const isWaiting = (part) =>
  isToolUIPart(part) && ["input-available", "approval-requested"].includes(part.state);
