import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { DatabaseSync } from "node:sqlite";

import type { UIMessage } from "ai";
import type { Page } from "playwright-core";

import { describeApp, type Device, until, USER } from "./harness.ts";
import { scenarios } from "./scenarios.ts";

const app = { command: [process.execPath, "own-database/server.ts"] };

const textOf = ({ parts }: UIMessage) =>
  parts.map((part) => (part.type === "text" ? part.text : "")).join("");

describeApp("an app with its own database", app, (stack) => {
  function query(sql: string, ...values: string[]) {
    const database = new DatabaseSync(stack.database, { timeout: 5000 });
    try {
      return database.prepare(sql).get(...values);
    } finally {
      database.close();
    }
  }

  function insert(chat: string, owner: string, texts: string[]) {
    const messages = texts.map((text, index) => ({
      id: `old-${index}`,
      role: index % 2 ? "assistant" : "user",
      parts: [{ type: "text", text }],
    }));
    query("INSERT INTO chats VALUES (?, ?, ?)", chat, owner, JSON.stringify(messages));
  }

  /** Waits until the database and the devices all have exactly these messages. */
  async function allAgree(chat: string, devices: Device[], texts: string[]) {
    for (const device of devices) await device.settlesOn(...texts);
    const saved = (): string[] => {
      const row = query("SELECT messages FROM chats WHERE id = ?", chat);
      return JSON.parse(String(row?.messages)).map(textOf);
    };
    await until("the chat is saved", () => saved().length >= texts.length);
    assert.deepEqual(saved(), texts);
  }

  function post(body: object) {
    return fetch(`${stack.backend.url}/api/chat`, { method: "POST", body: JSON.stringify(body) });
  }

  async function expectWarning(device: Device, pattern: RegExp) {
    await until("the page warns", () => device.warnings.length > 0);
    assert.match(device.warnings.splice(0).join("\n"), pattern);
  }

  stack.test("history that predates Ringpost stays, and the database matches", async (chat) => {
    const history = ["Hello", "Hi!"];
    insert(chat, USER, history);
    const devices = await Promise.all([stack.open(chat), stack.open(chat)]);
    await devices[0].send("Capital of France?");
    const call = (await stack.model.nextCall()).say("It is");
    assert.deepEqual(call.prompt, ["user: Hello", "assistant: Hi!", "user: Capital of France?"]);
    history.push("Capital of France?");
    await devices[0].reload();
    for (const device of devices) await device.shows(...history, "It is");
    call.say(" Paris.").end();
    history.push("It is Paris.");
    await allAgree(chat, devices, history);

    await devices[1].send("And Italy?");
    (await stack.model.nextCall()).say("It is");
    history.push("And Italy?", "It is");
    await devices[0].shows(...history);
    await devices[0].stop();
    await allAgree(chat, devices, history);
    await allAgree(chat, [await stack.open(chat)], history);
  });

  for (const trigger of ["submit-message", "regenerate-message"]) {
    stack.test(`another device's ${trigger} keeps the parts that the room omits`, async (chat) => {
      const saved = (): UIMessage[] =>
        JSON.parse(String(query("SELECT messages FROM chats WHERE id = ?", chat)?.messages));
      const laptop = await stack.open(chat);
      const url = `data:image/png;base64,${"A".repeat(100_000)}`;
      const parts = [{ type: "file", mediaType: "image/png", url }];
      const photo = { id: "photo", role: "user", parts };
      const response = post({ id: chat, trigger: "submit-message", messages: [photo] });
      (await stack.model.nextCall()).say("A cat.").end();
      await (await response).text();
      await laptop.locate("messages").getByText("A cat.").waitFor();
      await laptop.locate("stop").waitFor({ state: "hidden" });

      // The page has no button to regenerate, so rewrite its request.
      await laptop.page.route("**/api/chat", (route) => {
        const body = route.request().postDataJSON();
        if (trigger === "submit-message") return route.continue();
        const messages = body.messages.slice(0, 1);
        return route.continue({ postData: { ...body, trigger, messageId: "photo", messages } });
      });
      await laptop.send("Sure?");
      (await stack.model.nextCall()).say("A dog.").end();
      await until("the chat is saved", () => textOf(saved().at(-1)!) === "A dog.");
      assert.deepEqual(saved()[0], photo);
    });
  }

  stack.test("an edit replaces the saved message", async (chat) => {
    insert(chat, USER, ["Helo", "Hi!"]);
    await fetch(`${stack.backend.url}/api/chats/${chat}`);
    const messages = [{ id: "old-0", role: "user", parts: [{ type: "text", text: "Hello" }] }];
    const response = post({ id: chat, trigger: "submit-message", messageId: "old-0", messages });
    (await stack.model.nextCall()).say("Hey!").end();
    await (await response).text();
    await allAgree(chat, [], ["Hello", "Hey!"]);
  });

  stack.test("a tool call keeps its saved output, and a waiting one gets its own", async (chat) => {
    const call = (toolCallId: string, state: object) =>
      ({ type: "tool-search", toolCallId, input: {}, ...state });
    const found = (id: string) => call(id, { state: "output-available", output: "found" });
    const omitted = call("a", { state: "output-error", errorText: "omitted" });
    const turn = (parts: object[]) => ({ id: "tools", role: "assistant", parts });
    const prompt = (id: string) => ({ id, role: "user", parts: [{ type: "text", text: id }] });
    const before = [prompt("one"), turn([found("a"), call("b", { state: "input-available" })])];
    query("INSERT INTO chats VALUES (?, ?, ?)", chat, USER, JSON.stringify(before));
    await fetch(`${stack.backend.url}/api/chats/${chat}`);
    const messages = [prompt("one"), turn([omitted, found("b")]), prompt("two")];
    const response = post({ id: chat, trigger: "submit-message", messages });
    (await stack.model.nextCall()).say("Done.").end();
    await (await response).text();
    await allAgree(chat, [], ["one", "", "two", "Done."]);
    const row = query("SELECT messages FROM chats WHERE id = ?", chat);
    assert.deepEqual(JSON.parse(String(row?.messages))[1], turn([found("a"), found("b")]));
  });

  stack.test("the app's own authorization still applies", async (chat) => {
    insert(chat, "bob", ["A secret"]);
    const messages = [{ id: "m", role: "user", parts: [{ type: "text", text: "Hi" }] }];
    const request = { method: "POST", body: JSON.stringify({ id: chat, messages }) };
    const response = await fetch(`${stack.backend.url}/api/chat`, request);
    assert.deepEqual([response.status, await response.text()], [403, "Not your chat."]);
    assert.equal((await fetch(`${stack.backend.url}/api/chats/${chat}`)).status, 403);
  });

  stack.test("a route without relay causes a warning", async (chat) => {
    const chunks = [
      { type: "text-start", id: "t" },
      { type: "text-delta", id: "t", delta: "Hello" },
      { type: "text-end", id: "t" },
    ];
    const body = chunks.map((chunk) => `data: ${JSON.stringify(chunk)}\n\n`).join("");
    const device = await stack.open(chat);
    await device.page.route("**/api/chat", (route) => route.fulfill({ body }));
    await device.send("Hi");
    await expectWarning(device, /must call `relay`/);
    await device.settlesOn("Hi", "Hello");
  });

  for (const isMember of [true, false]) {
    const room = isMember ? "another of the user's rooms" : "a room without members";
    stack.test(`a route that relays to ${room} causes a warning`, async (chat) => {
      const id = randomUUID();
      if (isMember) await fetch(`${stack.backend.url}/api/chats/${id}`);
      const device = await stack.open(chat);
      await device.page.route("**/api/chat", (route) =>
        route.continue({ postData: { ...route.request().postDataJSON(), id } }),
      );
      await device.send("Hi");
      if (isMember) (await stack.model.nextCall()).say("Hello").end();
      await expectWarning(device, /the same `room`/);
    });
  }

  stack.test("a missing membership causes a warning", async (chat) => {
    const urls = stack.cluster.nodes.map(({ url }) => url);
    const json = { id: chat, messages: [], user: USER, urls };
    const skipMembership = (page: Page) =>
      page.route("**/api/chats/*", (route) => route.fulfill({ json }));
    const device = await stack.open(chat, skipMembership);
    await device.send("Hi");
    await expectWarning(device, /not a member. Call `addMember`/);
  });

  stack.test("a page without useRoomSync causes a warning", async (chat) => {
    const script = await (await fetch(`${stack.backend.url}/page.js`)).text();
    const body = script.replace(/^ +useRoomSync\(.*\);$/m, "");
    assert.notEqual(body, script);
    const removeHook = (page: Page) =>
      page.route("**/page.js", (route) => route.fulfill({ body, contentType: "text/javascript" }));
    const device = await stack.open(chat, removeHook);
    await device.send("Hi");
    (await stack.model.nextCall()).say("Hello").end();
    await expectWarning(device, /call `useRoomSync/);
    await device.settlesOn("Hi", "Hello");
  });

  scenarios(stack);

  stack.test("with all nodes down, the page loads and gets its response", async (chat) => {
    insert(chat, USER, ["Hello", "Hi!"]);
    await stack.cluster.stop();
    const device = await stack.open(chat);
    await device.send("Still there?");
    (await stack.model.nextCall()).say("Yes.").end();
    await allAgree(chat, [device], ["Hello", "Hi!", "Still there?", "Yes."]);
  });
});
