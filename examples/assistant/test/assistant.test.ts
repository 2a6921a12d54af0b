import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import type { Page } from "playwright-core";

import { tokensOf } from "../server/scripted/model.ts";
import { NESTED, PACKING, YEAR } from "../server/scripted/script.ts";
import { skip, startExample } from "./example.ts";

const PHONE = { viewport: { width: 390, height: 844 }, isMobile: true, hasTouch: true };

const button = (page: Page, name: string) => page.getByRole("button", { name });
const messagesOf = (page: Page, sender: string) => page.locator(`article[aria-label="${sender}"]`);
const responses = (page: Page) => messagesOf(page, "assistant");
const sees = (page: Page, text: string) => page.locator("main").getByText(text).first().waitFor();
const roomOf = (page: Page) => new URL(page.url()).hash.slice(1);
const wordsOf = (texts: string[]) => texts.join(" ").replace(/[#*]/g, "").trim().split(/\s+/);

/** Waits for streaming to finish, and returns the words of the response at `index`. */
async function wordsIn(page: Page, index: number) {
  await page.locator("[aria-busy=true]").first().waitFor({ state: "detached" });
  return wordsOf(await responses(page).nth(index).locator(".markdown > *").allTextContents());
}

async function write(page: Page, text: string) {
  await button(page, "Send").waitFor();
  await page.getByRole("textbox").fill(text);
  await page.keyboard.press("Enter");
}

async function newChat(page: Page, suggestion: string) {
  await page.getByRole("link", { name: "New chat" }).click();
  await button(page, suggestion).click();
}

/** Returns a function that runs a subtest. Steps build on each other, so a failure ends the test. */
function stepsOf(t: TestContext, example: Awaited<ReturnType<typeof startExample>>) {
  return async (name: string, run: () => Promise<void>) => {
    let hasPassed = false;
    await t.test(name, async () => {
      await run();
      assert.deepEqual(example.errors, []);
      hasPassed = true;
    });
    if (!hasPassed) assert.fail(await example.report());
  };
}

/** Clicks a button, and accepts the dialog that it opens. */
async function confirm(page: Page, name: string, text?: string) {
  page.once("dialog", (dialog) => dialog.accept(text));
  await button(page, name).click();
}

test("a chat survives a reload and a crash, syncs across devices, and hands off to an agent", { skip }, async (t) => {
  const example = await startExample();
  t.after(example.stop);
  const ringpost = await example.backend();
  let laptop = await example.device("alice");
  const phone = await example.device("alice", PHONE);
  const step = stepsOf(t, example);

  await step("a response continues after a reload and a crash of the room's owner", async () => {
    await button(laptop, "Plan a year").click();
    await sees(laptop, "Day 3:");
    const room = roomOf(laptop);
    const { owner } = await ringpost.getRoom(room, { details: true });
    const [pid] = await example.printed(new RegExp(`${owner} is up.* kill -9 (\\d+)`));
    process.kill(Number(pid), "SIGKILL");
    await laptop.reload();
    await sees(laptop, "Day 200:");
    await button(laptop, "Stop").waitFor();
  });

  await step("a second device gets the same 20,000 tokens, with a tool call of over 60 s", async () => {
    await button(phone, "Chats").click();
    await phone.getByRole("link", { name: "Plan a year across Europe" }).click();
    await sees(phone, "Running");
    assert.ok(YEAR.flatMap(tokensOf).length >= 20_000);
    for (const page of [laptop, phone]) {
      await sees(page, "That is your year.");
      assert.deepEqual(await wordsIn(page, 0), wordsOf(YEAR));
      assert.match(await page.getByRole("group", { name: "Ask the hotels" }).innerText(), /Done/);
      assert.equal(await page.locator("article").count(), 2);
    }
    const { messages } = await ringpost.getRoomMessages(roomOf(laptop), { limit: 1 });
    assert.ok(Number(/"tookMs":(\d+)/.exec(JSON.stringify(messages))?.[1]) > 60_000);
    assert.deepEqual(example.lines("model: aborted"), []);
  });

  await step("Stop on the second device aborts the model's stream", async () => {
    await write(laptop, "Make it one summer");
    await responses(phone).nth(1).getByText("Day 1:").waitFor();
    await phone.getByLabel("Stop").click();
    const [written, planned] = (await example.printed(/model: aborted after (\d+) of (\d+) /)).map(Number);
    assert.ok(written < planned);
    for (const page of [laptop, phone]) await sees(page, "Stopped");
    for (const page of [laptop, phone]) {
      const words = await wordsIn(page, 1);
      assert.deepEqual(words, wordsOf(YEAR).slice(0, words.length));
    }
  });

  await t.test("the asking page also keeps the words that it received just after Stop", async () => {
    const [asked, followed] = [await wordsIn(laptop, 1), await wordsIn(phone, 1)];
    assert.deepEqual(asked.slice(0, followed.length - 1), followed.slice(0, -1));
  });

  await step("a ticket is bought only after an approval, which another device can give", async () => {
    await newChat(laptop, "Book the 09:33");
    await button(laptop, "Decline").click();
    await sees(laptop, "I have not done that.");
    await write(laptop, "Book it after all");
    await button(laptop, "Approve").waitFor();
    await phone.goto(laptop.url());
    await sees(phone, "Declined");
    assert.deepEqual(example.lines("booked"), []);
    await button(phone, "Approve").click();
    for (const page of [laptop, phone]) await sees(page, "coach 4, seat 61");
    assert.equal(await button(laptop, "Approve").count(), 0);
    await phone.close();
  });

  await step("an unsent message can be retried, and a failed response is reported", async () => {
    await laptop.route("**/api/chat", (route) => route.abort());
    await write(laptop, "What if the model fails?");
    await sees(laptop, "Not sent");
    await laptop.unrouteAll();
    await button(laptop, "Try again").click();
    await sees(laptop, "could not finish");
    await laptop.reload();
    await sees(laptop, "could not finish");
    assert.equal(await messagesOf(laptop, "You").getByText("model fails").count(), 1);
  });

  await step("a customer who leaves gets a push, and finds the response unread", async () => {
    await newChat(laptop, "What should I pack?");
    await sees(laptop, "Pack light");
    await laptop.close();
    await example.printed(/push to alice .*Pack light/);
    laptop = await example.device("alice");
    await laptop.getByRole("link", { name: /What should I pack.* 1 unread/ }).click();
    await sees(laptop, "less than they brought.");
    await laptop.locator("nav .badge").waitFor({ state: "detached" });
  });

  await step("other users cannot access the chat or forge a push", async () => {
    const carol = await example.device("carol");
    const { origin } = new URL(carol.url());
    const message = { id: "m", role: "user", parts: [{ type: "text", text: "Let me in" }] };
    const data = { id: roomOf(laptop), trigger: "submit-message", messages: [message] };
    assert.equal((await carol.request.post(`${origin}/api/chat`, { data })).status(), 403);
    const chat = `${origin}/api/chats/${roomOf(laptop)}`;
    for (const method of ["PATCH", "DELETE"]) {
      const response = await carol.request.fetch(chat, { method, data: { title: "Mine" } });
      assert.equal(await response.text(), "This is not your chat.");
    }
    assert.equal((await carol.request.post(`${origin}/hooks/events`, { data: { events: [] } })).status(), 401);
    assert.equal((await fetch(`${origin}/api/token`, { method: "POST", headers: { origin } })).status, 401);
    assert.equal((await ringpost.getMembers(roomOf(laptop))).count, 1);
    await carol.close();
  });

  await step("an agent takes over and replies, and the model stops responding", async () => {
    const sam = await example.device("sam");
    await sam.getByText("No chats yet").waitFor();
    await write(laptop, "I want to talk to a person");
    await sam.getByRole("link", { name: "What should I pack?" }).click();
    await sees(sam, "less than they brought.");
    await sees(sam, "have to repeat anything.");
    await write(sam, "Hello Alice, how can I help?");
    await messagesOf(laptop, "sam").getByText("Hello Alice, how can I help?").waitFor();
    await write(laptop, "May my dog come on the train?");
    await messagesOf(sam, "alice").getByText("May my dog").waitFor();
    await sam.close();
    await write(laptop, "He is small.");
    await example.printed(/push to sam .*"He is small."/);
    assert.equal(await responses(laptop).count(), 2);
  });

  // Sam's push has arrived, so any extra push to Alice for an earlier message would have, too.
  await step("the customer received exactly one push, with the complete text, and one ticket", async () => {
    const push = `push to alice in room:${roomOf(laptop)}: `;
    assert.deepEqual(example.lines(push), [push + JSON.stringify(PACKING)]);
    assert.deepEqual(example.lines("booked"), ['booked for alice: "EC 15"']);
  });

  await step("Ctrl-C stops the nodes", async () => {
    await ringpost.healthz();
    await example.interrupt();
    await assert.rejects(ringpost.healthz({ timeoutMs: 1000 }));
  });
});

test("chats can be edited, renamed and deleted, and survive a restart", { skip }, async (t) => {
  const example = await startExample();
  t.after(example.stop);
  let ringpost = await example.backend();
  let laptop = await example.device("alice");
  const tablet = await example.device("alice");
  const step = stepsOf(t, example);
  const chatLink = (page: Page, name: string) => page.locator("nav").getByRole("link", { name });
  const prompts = (page: Page) => messagesOf(page, "You").allTextContents();

  async function assertErased(room: string) {
    assert.deepEqual((await ringpost.getRoomMessages(room)).messages, []);
    await assert.rejects(ringpost.getRoomData(room), { code: "not_found" });
  }

  await step("an edit replaces the prompt and everything after it, on every device", async () => {
    await button(laptop, "Find a train").click();
    await sees(laptop, "Shall I book it?");
    await write(laptop, "Hello");
    await chatLink(tablet, "Find a train").click();
    await sees(tablet, "For a real model");
    await messagesOf(laptop, "You").getByLabel("Edit").first().click();
    await laptop.getByLabel("Edited message").fill("Book the 09:33");
    await button(laptop, "Save").click();
    for (const page of [laptop, tablet]) {
      await button(page, "Approve").waitFor();
      assert.deepEqual(await prompts(page), ["Book the 09:33"]);
      assert.equal(await responses(page).count(), 1);
    }
  });

  await step("a new title appears on every device", async () => {
    await confirm(laptop, "Rename chat", "Milan in May");
    for (const page of [laptop, tablet]) await chatLink(page, "Milan in May").waitFor();
  });

  await step("deleting a chat aborts its response and removes it from every chat list", async () => {
    await laptop.getByRole("link", { name: "New chat" }).click();
    await sees(laptop, "Where to next?");
    await write(laptop, "Plan a summer");
    await chatLink(tablet, "Plan a summer").click();
    await sees(tablet, "Day 1:");
    const room = roomOf(tablet);
    await confirm(tablet, "Delete chat");
    await example.printed(/model: aborted/);
    for (const page of [laptop, tablet]) {
      await chatLink(page, "Plan a summer").waitFor({ state: "detached" });
    }
    await sees(tablet, "Where to next?");
    await assertErased(room);
  });

  await t.test("the page that asked no longer shows the deleted chat", async () => {
    await laptop.getByText("Where to next?").waitFor();
  });

  await step("a stopped tool call is shown as not finished", async () => {
    await write(tablet, "Find a hotel");
    await sees(tablet, "Running");
    await chatLink(laptop, "Find a hotel").click();
    await sees(laptop, "Running");
    await button(tablet, "Stop").click();
    for (const page of [laptop, tablet]) {
      await sees(page, "Stopped");
      await sees(page, "Not finished");
    }
    await tablet.close();
  });

  await step("Markdown that breaks the renderer is shown as plain text", async () => {
    await write(laptop, "Give me a quote");
    await sees(laptop, "a deep quote.");
    await wordsIn(laptop, 1);
    await laptop.reload();
    await sees(laptop, "a deep quote.");
    assert.equal(await responses(laptop).last().locator("> p").textContent(), NESTED);
    await write(laptop, "Find a train");
    await responses(laptop).getByRole("table").waitFor();
    // React logs the errors that a boundary catches.
    const logged = example.errors.splice(0);
    assert.deepEqual(logged.filter((error) => !error.includes("error boundary")), []);
  });

  await step("a restart keeps the chats, with their titles, edits and approvals", async () => {
    await example.restart();
    ringpost = await example.backend();
    laptop = await example.device("alice");
    await chatLink(laptop, "Milan in May").click();
    await button(laptop, "Approve").click();
    await sees(laptop, "coach 4, seat 61");
    assert.deepEqual(await prompts(laptop), ["Book the 09:33"]);
    await chatLink(laptop, "Find a hotel").waitFor();
    assert.equal(await laptop.locator("nav li").count(), 2);
  });

  await step("erasing a user deletes the chats that they own, and no others", async () => {
    const roomsOf = async (user: string) => (await ringpost.getUserRooms(user)).rooms;
    const owned = await roomsOf("alice");
    assert.equal(owned.length, 2);
    await ringpost.addMember(owned[0].room, "sam");
    const shared = "chat:shared:carol";
    for (const user of ["alice", "carol"]) await ringpost.addMember(shared, user);

    await confirm(laptop, "Delete account");
    await sees(laptop, "To log in");
    for (const { room } of owned) await assertErased(room);
    for (const user of ["alice", "sam"]) assert.deepEqual(await roomsOf(user), []);
    assert.deepEqual((await roomsOf("carol")).map(({ room }) => room), [shared]);
    // Chromium logs the requests that the deleted account makes.
    const logged = example.errors.splice(0);
    assert.deepEqual(logged.filter((error) => !error.includes("status of 401")), []);
  });
});
