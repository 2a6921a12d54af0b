// A fake OpenAI-compatible server, whose responses the tests write word by word.

import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";

import { until } from "../../../clients/js/test/support/wait.js";

type Message = { role: string; content: string | { text?: string }[] | null };

/** One streaming chat completion. */
export class Call {
  /** The request's messages, each as `role: text`. */
  prompt: string[];
  /** Whether the backend closed the connection before `end`. */
  isAborted = false;
  #response: ServerResponse;

  constructor(messages: Message[], response: ServerResponse) {
    this.prompt = messages.map(({ role, content }) => {
      const text = Array.isArray(content) ? content.map((part) => part.text).join("") : content;
      return `${role}: ${text ?? ""}`;
    });
    this.#response = response;
    response.on("close", () => (this.isAborted = !response.writableEnded));
    response.writeHead(200, { "content-type": "text/event-stream" });
    this.#send({ role: "assistant", content: "" }, null);
  }

  say(text: string) {
    for (const content of text.split(/(?= )/)) this.#send({ content }, null);
    return this;
  }

  /** Ends the response with a call of a tool that has no parameters. */
  callTool(name: string) {
    const call = { index: 0, id: crypto.randomUUID(), function: { name, arguments: "{}" } };
    this.#send({ tool_calls: [{ ...call, type: "function" }] }, "tool_calls");
    this.#response.end("data: [DONE]\n\n");
  }

  think(text: string) {
    this.#send({ reasoning_content: text }, null);
    return this;
  }

  /** Ends the completion with a tool call. */
  useTool(name: string, input: object) {
    const call = { name, arguments: JSON.stringify(input) };
    const tool_calls = [{ index: 0, id: "call-1", type: "function", function: call }];
    this.#send({ tool_calls }, null);
    this.end("tool_calls");
  }

  end(reason = "stop") {
    this.#send({}, reason);
    this.#response.end("data: [DONE]\n\n");
  }

  #send(delta: object, finish_reason: string | null) {
    const chunk = {
      id: "completion",
      object: "chat.completion.chunk",
      created: 1,
      model: "fake",
      choices: [{ index: 0, delta, finish_reason }],
    };
    this.#response.write(`data: ${JSON.stringify(chunk)}\n\n`);
  }
}

export async function startModel() {
  /** The calls that `nextCall` has not returned yet. */
  const pending: Call[] = [];
  const server = createServer(async (request, response) => {
    const { messages } = (await json(request)) as { messages: Message[] };
    pending.push(new Call(messages, response));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}/v1`,
    pending,
    nextCall: (): Promise<Call> => until("the model is called", () => pending.shift()),
    /** Breaks off all calls, so that a failed test does not affect the next one. */
    reset() {
      pending.length = 0;
      server.closeAllConnections();
    },
    stop: () => server.close().closeAllConnections(),
  };
}
