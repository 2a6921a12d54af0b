import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { test } from "node:test";

import type { Page } from "playwright-core";

import { tokensOf } from "../server/scripted/model.ts";
import { PACKING, YEAR } from "../server/scripted/script.ts";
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

test("a chat survives a reload and a crash, syncs across devices, and hands off to an agent", { skip }, async (t) => {
  const example = await startExample();
  t.after(example.stop);
  const ringpost = await example.backend();
  let laptop = await example.device("alice");
  const phone = await example.device("alice", PHONE);

  /** Runs a subtest. Each step builds on the previous one, so the first failure ends the test. */
  async function step(name: string, run: () => Promise<void>) {
    let hasPassed = false;
    await t.test(name, async () => {
      await run();
      assert.deepEqual(example.errors, []);
      hasPassed = true;
    });
    if (!hasPassed) assert.fail(await example.report());
  }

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
    const words = await wordsIn(phone, 1);
    assert.deepEqual(words, wordsOf(YEAR).slice(0, words.length));
    assert.deepEqual(await wordsIn(laptop, 1), words);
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
    const data = { id: roomOf(laptop), requestId: "r", trigger: "submit-message", message };
    assert.equal((await carol.request.post(`${origin}/api/chat`, { data })).status(), 403);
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

  await step("Ctrl-C stops the nodes and removes their data", async () => {
    const [directory] = await example.printed(/api-key are in (.+)\n/);
    await ringpost.healthz();
    await example.stop();
    assert.ok(!existsSync(directory));
    await assert.rejects(ringpost.healthz({ timeoutMs: 1000 }));
  });
});
