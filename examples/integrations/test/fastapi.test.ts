import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { before } from "node:test";

import { describeApp, type Device, ROOT, USER } from "./harness.ts";
import { scenarios } from "./scenarios.ts";

const python = process.env.RINGPOST_PYTHON ?? "python3";
const hasPackages = spawnSync(python, ["-c", "import fastapi, pydantic_ai, ringpost"]).status === 0;

const app = {
  command: [python, "fastapi/main.py"],
  skip: !hasPackages && `${python} lacks the packages in README.md: set RINGPOST_PYTHON`,
  roomOf: (chat: string) => `chat:${USER}:${chat}`,
};

describeApp("FastAPI with pydantic-ai", app, (stack) => {
  before(() => void execFileSync("npm", ["run", "build:fastapi"], { cwd: ROOT, stdio: "pipe" }));

  stack.test("reasoning and tool calls are the same on every device", async (chat) => {
    const [asking, other] = await Promise.all([stack.open(chat), stack.open(chat)]);
    await asking.send("2 + 3?");
    (await stack.model.nextCall()).think("I need the tool.").useTool("add", { a: 2, b: 3 });
    const call = (await stack.model.nextCall()).say("It is");
    assert.equal(call.prompt.at(-1), "tool: 5");
    await other.shows("2 + 3?", "It is");
    call.say(" 5.").end();
    for (const device of [asking, other]) await device.settlesOn("2 + 3?", "It is 5.");

    /** Returns the messages that a device would send with its next request. */
    async function historyOf(device: Device) {
      const { page } = device;
      await page.route("**/api/chat", (route) => route.abort(), { times: 1 });
      const request = page.waitForRequest("**/api/chat");
      await device.send("Thanks");
      await device.locate("error").waitFor();
      return (await request).postDataJSON().messages.slice(0, -1);
    }
    const expected = await historyOf(asking);
    assert.deepEqual(await historyOf(other), expected);
    await other.reload();
    await other.settlesOn("2 + 3?", "It is 5.");
    assert.deepEqual(await historyOf(other), expected);

    // The adapter rejects a message with any field that it does not know.
    await other.send("Hello?");
    const next = await stack.model.nextCall();
    assert.deepEqual(next.prompt.slice(0, 4), [...call.prompt, "assistant: It is 5."]);
    next.say("Hi.").end();
    await other.settlesOn("2 + 3?", "It is 5.", "Thanks", "Hello?", "Hi.");
  });

  scenarios(stack);
});
