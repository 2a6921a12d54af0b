// `useChat` over a room of real nodes: history, other devices, Stop, and breaks.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { assistant } from "./support/assistant.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { until } from "./support/wait.js";
import { loadMessages, loadText, originOf, textOf } from "ringpost/ai/backend";

const lastState = (page) => (originOf(page.chat.messages.at(-1)) ?? { state: "none" }).state;

describe("an assistant", { skip: withoutCluster }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(3)));
  after(() => cluster?.stop());

  test("a response streams to every device and is included in the next prompt", async (t) => {
    const app = await assistant(t, cluster);
    const finished = [];
    const laptop = await app.open({ onFinish: ({ message, isAbort }) => finished.push([textOf(message), isAbort]) });
    const phone = await app.open();
    const call = (await laptop.ask("Hi")).say("Hel");
    for (const page of [laptop, phone]) await page.shows("streaming", "Hi", "Hel");
    call.say("lo").end();
    for (const page of [laptop, phone]) await page.has([undefined], () => [lastState(page)]);
    // The SDK's own messages have `metadata: undefined`, which JSON cannot represent.
    const asJson = ({ chat }) => JSON.parse(JSON.stringify(chat.messages));
    assert.deepEqual(asJson(laptop), asJson(phone));
    assert.deepEqual(finished, [["Hello", false]]);
    const [question] = laptop.chat.messages;
    const next = await phone.ask("More");
    assert.deepEqual(next.lines, ["user: Hi", "assistant: Hello", "user: More"]);
    next.say("No").end();
    await laptop.shows("ready", "Hi", "Hello", "More", "No");
    assert.equal(laptop.chat.messages[0], question, "an unchanged message stays the same object");
    await until("the response is marked read", async () => (await app.backend.getUserRooms("alice")).unread === 0);
  });

  test("the first question can add the user to the room, even in a throttled chat", async (t) => {
    const app = await assistant(t, cluster);
    const [page, { post }] = [await app.open({ user: "newcomer", throttle: 50 }), app];
    await page.has("absent", () => page.conversation.status);
    app.post = (user, body) => app.backend.addMember(body.id, user).then(() => post(user, body));
    const call = (await page.ask("Hi")).say("a");
    await page.shows("streaming", "Hi", "a");
    call.say("b").end();
    await page.shows("ready", "Hi", "ab");
  });

  test("a streaming response renders no more often than the throttle allows", async (t) => {
    const app = await assistant(t, cluster);
    const [page, throttled] = [await app.open(), await app.open({ throttle: 2000 })];
    const call = (await page.ask("Hi")).say("a");
    await throttled.shows("streaming", "Hi", "a");
    const [renders, startedAt] = [throttled.renders, performance.now()];
    for (let length = 2; length < 30; length += 1) {
      call.say("a");
      await page.shows("streaming", "Hi", "a".repeat(length));
    }
    // StrictMode renders twice. Presence and read positions cause a few more.
    const count = (throttled.renders - renders) / 2;
    assert.ok(count < 10 + (performance.now() - startedAt) / 2000, `${count} renders`);
    call.end();
  });

  test("navigating away, resuming twice and reloading do not stop the model", async (t) => {
    const app = await assistant(t, cluster);
    const page = await app.open({ resume: true });
    const call = (await page.ask("Hi")).say("a");
    await page.shows("streaming", "Hi", "a");
    page.goTo("elsewhere");
    await page.shows("ready");
    page.goTo(app.room);
    await page.shows("streaming", "Hi", "a");
    page.chat.resumeStream();
    call.say("b");
    await page.shows("streaming", "Hi", "ab");
    page.goTo(undefined);
    const second = await app.open();
    await second.shows("streaming", "Hi", "ab");
    second.unmount();
    const third = await app.open();
    call.say("c").end();
    await third.shows("ready", "Hi", "abc");
  });

  for (const device of ["the same", "another"]) {
    test(`Stop on ${device} device aborts the model and keeps the text`, async (t) => {
      const app = await assistant(t, cluster);
      const pages = [await app.open(), await app.open()];
      const call = (await pages[0].ask("Hi")).say("Hel");
      for (const page of pages) await page.shows("streaming", "Hi", "Hel");
      await pages[device === "another" ? 1 : 0].chat.stop();
      await until("the model is aborted", () => call.signal.aborted);
      for (const page of pages) {
        await page.shows("ready", "Hi", "Hel");
        await page.has("cancelled", () => lastState(page));
      }
      assert.deepEqual(app.errors, []);
    });
  }

  test("Stop also works before the backend has responded", async (t) => {
    const app = await assistant(t, cluster);
    const [page, gate, { post }] = [await app.open(), Promise.withResolvers(), app];
    app.post = (...args) => gate.promise.then(() => post(...args));
    page.chat.sendMessage({ text: "Hi" });
    await page.shows("submitted", "Hi");
    await page.chat.stop();
    await page.shows("ready", "Hi");
    gate.resolve();
    await until("it is canceled", async () => (await app.stored())[1]?.state === "cancelled");
  });

  test("a response that is stopped before its first word still replaces the previous one", async (t) => {
    const app = await assistant(t, cluster);
    const [laptop, phone] = [await app.open(), await app.open()];
    (await laptop.ask("Hi")).say("a").end();
    for (const page of [laptop, phone]) await page.shows("ready", "Hi", "a");
    laptop.chat.regenerate();
    await app.nextCall();
    await phone.shows("submitted", "Hi", "");
    await phone.chat.stop();
    for (const page of [laptop, phone, await app.open()]) await page.shows("ready", "Hi", "");
  });

  test("Stop before the first word adds no empty response to the page that asked", async (t) => {
    const app = await assistant(t, cluster);
    const [laptop, phone] = [await app.open(), await app.open()];
    await laptop.ask("Hi");
    await phone.shows("submitted", "Hi", "");
    await laptop.chat.stop();
    await phone.shows("ready", "Hi", "");
    // Once the laptop shows this edit, it has also merged the stopped response.
    const [{ id }] = await app.stored();
    const body = { id: laptop.chat.messages[0].id, parts: [{ type: "text", text: "Hello" }] };
    await app.send("alice", body, { type: "edit", target: id });
    await laptop.shows("ready", "Hello");
  });

  test("a read-only member cannot stop a response and keeps receiving it", async (t) => {
    const app = await assistant(t, cluster);
    await app.backend.addMember(app.room, "sam", { permissions: "r" });
    const [alice, sam] = [await app.open(), await app.open({ user: "sam" })];
    const call = (await alice.ask("Hi")).say("a");
    await sam.shows("streaming", "Hi", "a");
    await sam.chat.stop();
    call.say("b");
    await sam.shows("streaming", "Hi", "ab");
    call.end();
  });

  test("Stop reaches a request that has replaced a followed response", async (t) => {
    const app = await assistant(t, cluster);
    const pages = [await app.open(), await app.open()];
    (await pages[0].ask("One")).say("a");
    await pages[1].shows("streaming", "One", "a");
    const call = (await pages[1].ask("Two")).say("b");
    await pages[1].shows("streaming", "One", "a", "Two", "b");
    await pages[1].chat.stop();
    await until("the model is aborted", () => call.signal.aborted);
  });

  test("a new question stops the response in progress", async (t) => {
    const app = await assistant(t, cluster);
    const pages = [await app.open(), await app.open()];
    const first = (await pages[0].ask("One")).say("a");
    await pages[1].shows("streaming", "One", "a");
    const second = (await pages[1].ask("Two")).say("b");
    await until("the first is aborted", () => first.signal.aborted);
    for (const page of pages) await page.shows("streaming", "One", "a", "Two", "b");
    assert.deepEqual(second.lines, ["user: One", "assistant: a", "user: Two"]);
    second.end();
  });

  test("older pages load during a response, human replies follow it, and a question may go unanswered", async (t) => {
    const app = await assistant(t, cluster);
    for (const text of ["1", "2", "3"]) await app.send("assistant", text);
    const [alice, sam] = [await app.open({ pageSize: 2 }), await app.open({ user: "sam" })];
    const call = (await alice.ask("Hi")).say("a");
    sam.conversation.send("Sam here");
    await until("the reply arrives", () => alice.conversation.messages.at(-1).from === "sam");
    alice.conversation.loadOlder();
    await alice.shows("streaming", "1", "2", "3", "Hi", "a");
    call.say("b").end();
    await alice.shows("ready", "1", "2", "3", "Hi", "ab", "Sam here");
    assert.equal(originOf(alice.chat.messages.at(-1)).from, "sam");
    app.options.answer = undefined;
    await alice.chat.sendMessage({ text: "Thanks" });
    for (const page of [alice, sam]) await page.shows("ready", "1", "2", "3", "Hi", "ab", "Sam here", "Thanks");
  });

  test("regenerating or editing replaces later messages on every device and in the prompt", async (t) => {
    const app = await assistant(t, cluster);
    const [laptop, phone] = [await app.open(), await app.open()];
    (await laptop.ask("One")).say("a").end();
    await phone.shows("ready", "One", "a");
    phone.chat.regenerate();
    (await app.nextCall()).say("b").end();
    await laptop.shows("ready", "One", "b");
    (await laptop.ask("Two")).say("c").end();
    await laptop.shows("ready", "One", "b", "Two", "c");
    laptop.chat.sendMessage({ text: "Uno", messageId: laptop.chat.messages[0].id });
    (await app.nextCall()).say("d").end();
    for (const page of [laptop, phone, await app.open()]) await page.shows("ready", "Uno", "d");
    const prompts = app.calls.map(({ lines }) => lines.join("; "));
    assert.deepEqual(prompts, ["user: One", "user: One", "user: One; assistant: b; user: Two", "user: Uno"]);

    await app.send("sam", "Sam here");
    await laptop.chat.regenerate({ messageId: laptop.chat.messages[1].id });
    await laptop.has("Another user has sent a message since then.", () => laptop.chat.error?.message);
    await phone.shows("ready", "Uno", "d", "Sam here");
  });

  test("editing the oldest loaded question keeps the history before it", async (t) => {
    const app = await assistant(t, cluster);
    const first = await app.open();
    (await first.ask("One")).say("a").end();
    await first.shows("ready", "One", "a");
    (await first.ask("Two")).say("b").end();
    await first.shows("ready", "One", "a", "Two", "b");
    const page = await app.open({ pageSize: 2 });
    await page.shows("ready", "Two", "b");
    page.chat.sendMessage({ text: "Dos", messageId: page.chat.messages[0].id });
    const call = await app.nextCall();
    assert.deepEqual(call.lines, ["user: One", "assistant: a", "user: Dos"]);
    call.end();
  });

  test("a question survives a failed request, and regenerate resends it", async (t) => {
    const app = await assistant(t, cluster);
    const [page, { post }] = [await app.open(), app];
    app.post = () => Promise.reject(new TypeError("fetch failed"));
    await page.chat.sendMessage({ text: "Hi" });
    await app.send("sam", "Hello?");
    await page.shows("error", "Hi", "Hello?");
    app.post = post;
    page.chat.regenerate({ messageId: page.chat.messages[0].id });
    (await app.nextCall()).say("a").end();
    await (await app.open()).shows("ready", "Hello?", "Hi", "a");
  });

  test("a response is shown even if the HTTP response is lost", async (t) => {
    const app = await assistant(t, cluster);
    const [page, { post }] = [await app.open(), app];
    app.post = (...args) => post(...args).then(() => Promise.reject(new TypeError("fetch failed")));
    const call = (await page.ask("Hi")).say("a");
    await page.shows("streaming", "Hi", "a");
    call.end();
    await page.shows("ready", "Hi", "a");
  });

  test("a model failure is shown without its details, even after a reload", async (t) => {
    const app = await assistant(t, cluster);
    app.options.answer = () => Promise.reject(new Error("the key sk-1 is wrong"));
    const page = await app.open();
    await page.chat.sendMessage({ text: "Hi" });
    await page.shows("error", "Hi");
    assert.equal(page.chat.error.message, "An error occurred.");
    await app.ended();
    await (await app.open()).shows("ready", "Hi");
    assert.match(app.errors[0].message, /sk-1/);
    assert.doesNotMatch(JSON.stringify(await app.stored()), /sk-1/);
    assert.deepEqual((await loadMessages(app.backend, app.room)).map(textOf), ["Hi"]);
  });

  test("removing a user during a response clears their chat", async (t) => {
    const app = await assistant(t, cluster);
    const page = await app.open();
    const call = (await page.ask("Hi")).say("a");
    await page.shows("streaming", "Hi", "a");
    await app.backend.removeMember(app.room, "alice");
    await page.shows("ready");
    call.say("b").end();
    await app.ended();
    assert.equal(call.signal.aborted, false, "the other members still get the response");
    await page.shows("ready");
  });

  test("text that follows long reasoning appears in the preview and can be loaded for a push notification", async (t) => {
    const app = await assistant(t, cluster);
    const call = await (await app.open()).ask("Hi");
    call.write({ type: "reasoning-start", id: "r" }, { type: "reasoning-delta", id: "r", delta: "hm ".repeat(30_000) });
    call.write({ type: "reasoning-end", id: "r" }).say("Yes.").end();
    await app.ended();
    const [{ last }] = (await app.backend.getUserRooms("sam")).rooms;
    assert.deepEqual([last.truncated, textOf(last.body), await loadText(app.backend, last)], [true, "Yes.", "Yes."]);
    assert.equal(await loadText(app.backend, { ...last, body: [], id: "of-an-event", message_id: last.id }), "Yes.");
    assert.deepEqual((await loadMessages(app.backend, app.room)).map(textOf), ["Hi", "Yes."]);
  });

  test("20,000 tokens arrive exactly once despite a disconnect and a crash of the room's owner", async (t) => {
    const app = await assistant(t, cluster);
    const sockets = [];
    let bytes = 0;
    class Counted extends WebSocket {
      constructor(...args) {
        sockets.push(super(...args).on("message", (data) => (bytes += data.length)));
      }
    }
    let streamed;
    const page = await app.open({ WebSocket: Counted, onFinish: ({ message }) => (streamed ??= textOf(message)) });
    const call = await page.ask("Count");
    const { owner } = (await app.backend.listRooms()).rooms.find(({ room }) => room === app.room);
    let text = "";
    for (let token = 1; token <= 20_000; token += 1) {
      call.say(`${token}é `);
      text += `${token}é `;
      if (token === 5_100) sockets.at(-1).terminate();
      if (token === 10_100) await cluster.node(owner).kill();
      if (token % 400 === 0) await page.shows("streaming", "Count", text);
    }
    call.end();
    await page.shows("ready", "Count", text);
    assert.equal(streamed, text, "it was one response");
    t.diagnostic(`${text.length} characters, ${bytes} bytes, ${page.renders} renders`);
    assert.ok(bytes < 10 * text.length && page.renders < 5_000);
    assert.ok((await app.stored()).at(-1).body.length < 10);
  });
});
