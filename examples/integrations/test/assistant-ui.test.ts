import assert from "node:assert/strict";
import { isDeepStrictEqual } from "node:util";

import type { Page, Route, WebSocketRoute } from "playwright-core";
import { createBackend } from "ringpost/backend";

import { describeApp, type Device, until } from "./harness.ts";
import { scenarios } from "./scenarios.ts";

const app = {
  command: [process.execPath, "assistant-ui/server.ts"],
  locators: { input: (page: Page) => page.getByRole("textbox", { name: "Message", exact: true }) },
};

const click = ({ page }: Device, index: number, name: string) =>
  page.locator(".message").nth(index).getByRole("button", { name }).click();

async function edit(device: Device, index: number, text: string) {
  await click(device, index, "Edit");
  await device.page.getByRole("textbox", { name: "Edited message" }).fill(text);
  await device.page.getByRole("button", { name: "Update" }).click();
}

/** Waits until the chat is idle on these messages. `Rome [2/2]` includes the branch picker. */
async function settle(devices: Device[], ...expected: string[]) {
  for (const device of devices) {
    await device.settlesOn(...expected.map((text) => text.replace(/ ?\[.*/, "")));
    let actual: string[] = [];
    const matches = async () => {
      actual = await device.page.locator(".message").evaluateAll((messages) =>
        messages.map((message) => {
          const text = message.querySelector("article")?.textContent ?? "";
          const picker = message.querySelector("output")?.textContent;
          return picker ? `${text} [${picker}]` : text;
        }),
      );
      return isDeepStrictEqual(actual, expected);
    };
    await until("the pickers match", matches).catch(() => assert.deepEqual(actual, expected));
  }
}

/** Lets a test cut a page off from the cluster. Pass `prepare` to `stack.open`. */
function connection() {
  const sockets: WebSocketRoute[] = [];
  const link = {
    isUp: true,
    received: "",
    prepare: (page: Page) =>
      page.routeWebSocket(/./, (socket) => {
        if (!link.isUp) return socket.close();
        const server = socket.connectToServer();
        server.onMessage((message) => {
          socket.send(message);
          link.received += message;
        });
        sockets.push(socket, server);
      }),
    async cut() {
      link.isUp = false;
      await Promise.all(sockets.splice(0).map((socket) => socket.close()));
    },
  };
  return link;
}

describeApp("assistant-ui", app, (stack) => {
  /** Answers the next call, and returns its prompt without the roles. */
  async function answer(text: string) {
    const call = await stack.model.nextCall();
    call.say(text).end();
    return call.prompt.map((message) => message.replace(/^\w+: /, ""));
  }

  /** Opens two devices, and asks about Paris on the first. */
  async function begin(chat: string, prepare?: (page: Page) => Promise<unknown>) {
    const devices = await Promise.all([stack.open(chat), stack.open(chat, prepare)]);
    await devices[0].send("Paris");
    await answer("France");
    await settle(devices, "Paris", "France");
    return { devices, asking: devices[0], other: devices[1] };
  }

  stack.test("an edit starts a branch that every device and a reload show", async (chat) => {
    const { devices, asking } = await begin(chat);
    await asking.send("Hotels?");
    await answer("The Ritz");
    await settle(devices, "Paris", "France", "Hotels?", "The Ritz");
    await edit(asking, 0, "Rome");
    assert.deepEqual(await answer("Italy"), ["Rome"]);
    await settle(devices, "Rome [2/2]", "Italy");
    await asking.reload();
    await settle([asking], "Rome [2/2]", "Italy");
    await click(asking, 0, "Previous");
    await settle([asking], "Paris [1/2]", "France", "Hotels?", "The Ritz");
  });

  stack.test("a regenerated response keeps its earlier versions on every device", async (chat) => {
    const { devices, asking, other } = await begin(chat);
    await click(asking, 1, "Regenerate");
    assert.deepEqual(await answer("Texas"), ["Paris"]);
    await settle(devices, "Paris", "Texas [2/2]");
    await click(other, 1, "Regenerate");
    assert.deepEqual(await answer("Troy"), ["Paris"]);
    await settle(devices, "Paris", "Troy [3/3]");
    await asking.reload();
    await settle([asking], "Paris", "Troy [3/3]");
    for (const device of devices) await click(device, 1, "Previous");
    await settle(devices, "Paris", "Texas [2/3]");
  });

  stack.test("continuing an old branch takes the model and every device there", async (chat) => {
    const { devices, asking, other } = await begin(chat);
    await edit(asking, 0, "Rome");
    await answer("Italy");
    await settle(devices, "Rome [2/2]", "Italy");
    await click(asking, 0, "Previous");
    await settle([asking], "Paris [1/2]", "France");
    await asking.send("Hotels?");
    assert.deepEqual(await answer("The Ritz"), ["Paris", "France", "Hotels?"]);
    await settle(devices, "Paris [1/2]", "France", "Hotels?", "The Ritz");
    await other.reload();
    await settle([other], "Paris [1/2]", "France", "Hotels?", "The Ritz");

    // This page knows the other branch only from the room.
    await click(other, 0, "Next");
    await settle([other], "Rome [2/2]", "Italy");
    await other.send("Food?");
    assert.deepEqual(await answer("Pasta"), ["Rome", "Italy", "Food?"]);
    await settle(devices, "Rome [2/2]", "Italy", "Food?", "Pasta");
  });

  stack.test("a picked branch survives a reconnection and changes to the room", async (chat) => {
    const link = connection();
    const { devices, asking, other } = await begin(chat, link.prepare);
    await click(asking, 1, "Regenerate");
    await answer("Texas");
    await settle(devices, "Paris", "Texas [2/2]");
    await click(other, 1, "Previous");
    await settle([other], "Paris", "France [1/2]");

    await link.cut();
    const nodes = stack.cluster.nodes.map((node) => `http://${node.adminAddress}`);
    const backend = createBackend({ nodes });
    await backend.addMember(chat, "bob");
    await backend.send({ from: "bob", to: { room: chat }, body: { note: "not a turn" } });
    link.isUp = true;
    await until("the page catches up", () => link.received.includes("not a turn"));
    await settle([other], "Paris", "France [1/2]");
    await other.send("Hotels?");
    assert.deepEqual(await answer("The Ritz"), ["Paris", "France", "Hotels?"]);
    await settle(devices, "Paris", "France [1/2]", "Hotels?", "The Ritz");
  });

  stack.test("neither Stop nor a reload during a response adds a branch", async (chat) => {
    const { devices, asking } = await begin(chat);
    await asking.send("Hotels?");
    const call = (await stack.model.nextCall()).say("The");
    for (const device of devices) await device.shows("Paris", "France", "Hotels?", "The");
    await asking.stop();
    await until("the model request is aborted", () => call.isAborted);
    await settle(devices, "Paris", "France", "Hotels?", "The");

    await click(asking, 3, "Regenerate");
    const second = (await stack.model.nextCall()).say("Try");
    await asking.shows("Paris", "France", "Hotels?", "Try");
    await asking.reload();
    for (const device of devices) await device.shows("Paris", "France", "Hotels?", "Try");
    second.say(" the Ritz").end();
    await settle(devices, "Paris", "France", "Hotels?", "Try the Ritz [2/2]");
  });

  stack.test("Stop before the first token returns the prompt, and adds no branch", async (chat) => {
    const { devices, asking, other } = await begin(chat);
    await asking.send("Hotles?");
    const call = await stack.model.nextCall();
    await other.locate("stop").waitFor();
    await asking.stop();
    await until("the model request is aborted", () => call.isAborted);
    await other.locate("stop").waitFor({ state: "hidden" });
    await settle([asking], "Paris", "France");
    assert.equal(await asking.locate("input").inputValue(), "Hotles?");

    const request = asking.page.waitForRequest("**/api/chat");
    await asking.send("Hotels?");
    assert.equal((await request).postDataJSON().messages.length, 3);
    assert.deepEqual(await answer("The Ritz"), ["Paris", "France", "Hotels?"]);
    await settle(devices, "Paris", "France", "Hotels?", "The Ritz");
    await asking.reload();
    await settle([asking], "Paris", "France", "Hotels?", "The Ritz");
  });

  stack.test("instructions and frontend tools reach the model", async (chat) => {
    const { devices, asking } = await begin(chat);
    await asking.page.getByLabel("Short answers").check();
    const request = asking.page.waitForRequest("**/api/chat");
    await asking.send("Time?");
    assert.deepEqual(Object.keys((await request).postDataJSON().tools), ["getTimeZone"]);
    const call = await stack.model.nextCall();
    assert.equal(call.prompt[0], "system: Be brief.");
    call.callTool("getTimeZone");
    const second = await stack.model.nextCall();
    assert.match(second.prompt.at(-1)!, /^tool: \S+/);
    second.say("Noon").end();
    await settle(devices, "Paris", "France", "Time?", "Noon");
  });

  stack.test("a frontend tool does not run on a device that catches up later", async (chat) => {
    const link = connection();
    const { devices, asking, other } = await begin(chat, link.prepare);
    const requests: string[] = [];
    other.page.on("request", (request) => requests.push(request.url()));
    await link.cut();
    await asking.send("Time?");
    const call = await stack.model.nextCall();
    // While the tool's output is held back, the call stays unanswered in the room.
    const held: Route[] = [];
    await asking.page.route("**/api/chat", (route) => held.push(route), { times: 1 });
    call.say("Checking.").callTool("getTimeZone");
    const route = await until("the page sends the output", () => held[0]);
    link.isUp = true;
    await settle([other], "Paris", "France", "Time?", "Checking.");
    await route.continue();
    await answer("Noon");
    await settle(devices, "Paris", "France", "Time?", "Checking.Noon");
    assert.deepEqual(requests.filter((url) => url.endsWith("/api/chat")), []);
  });

  scenarios(stack);
});
