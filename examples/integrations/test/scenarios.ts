// The scenarios that every integration must pass.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";

import { type Device, type Stack, until } from "./harness.ts";

const QUESTION = "Tell me a story";
const [BEGINNING, MIDDLE, END] = ["Once upon", " a time there", " was a fox."];
const STORY = BEGINNING + MIDDLE + END;

/** The last scenario kills one of the three nodes, which stays down. */
export function scenarios(stack: Stack) {
  /** Opens two devices, and returns once both show the beginning of a response. */
  async function begin(chat: string) {
    const [asking, other] = await Promise.all([stack.open(chat), stack.open(chat)]);
    await asking.send(QUESTION);
    const call = (await stack.model.nextCall()).say(BEGINNING);
    const devices = [asking, other];
    for (const device of devices) await device.shows(QUESTION, BEGINNING);
    return { asking, other, devices, call };
  }

  /** Checks that the chat can continue after `answer`, and that the model sees all of it. */
  async function continueFrom(sender: Device, devices: Device[], answer: string) {
    await sender.send("Thanks");
    const call = await stack.model.nextCall();
    assert.deepEqual(call.prompt, [`user: ${QUESTION}`, `assistant: ${answer}`, "user: Thanks"]);
    call.say("Any time.").end();
    for (const device of devices) await device.settlesOn(QUESTION, answer, "Thanks", "Any time.");
  }

  stack.test("a response continues across a reload", async (chat) => {
    const device = await stack.open(chat);
    await device.send(QUESTION);
    const call = (await stack.model.nextCall()).say(BEGINNING);
    await device.shows(QUESTION, BEGINNING);
    await device.reload();
    await device.shows(QUESTION, BEGINNING);
    call.say(MIDDLE);
    await device.shows(QUESTION, BEGINNING + MIDDLE);
    call.say(END).end();
    await device.settlesOn(QUESTION, STORY);
    await device.reload();
    await device.settlesOn(QUESTION, STORY);
    await continueFrom(device, [device], STORY);
  });

  stack.test("a second device follows a response live, and can continue the chat", async (chat) => {
    const { other, devices, call } = await begin(chat);
    call.say(MIDDLE);
    await other.shows(QUESTION, BEGINNING + MIDDLE);
    call.say(END).end();
    for (const device of devices) await device.settlesOn(QUESTION, STORY);
    await continueFrom(other, devices, STORY);
  });

  for (const stopper of ["asking", "other"] as const) {
    stack.test(`Stop on the ${stopper} device aborts the model without an error`, async (chat) => {
      const turn = await begin(chat);
      await turn[stopper].stop();
      await until("the model request is aborted", () => turn.call.isAborted);
      for (const device of turn.devices) await device.settlesOn(QUESTION, BEGINNING);
      await turn.other.reload();
      await turn.other.settlesOn(QUESTION, BEGINNING);
      await continueFrom(turn.asking, turn.devices, BEGINNING);
    });
  }

  for (const hasReloaded of [false, true]) {
    const when = hasReloaded ? "after the asking page has reloaded" : "while the asking page reads";
    stack.test(`a response survives SIGTERM of the backend ${when}`, async (chat) => {
      const { asking, devices, call } = await begin(chat);
      if (hasReloaded) await asking.reload();
      await asking.shows(QUESTION, BEGINNING);
      await stack.backend.terminate();
      // Each word takes a round trip, so that a backend that does not wait has time to exit.
      let text = BEGINNING;
      for (const word of (MIDDLE + END).split(/(?= )/)) {
        call.say(word);
        text += word;
        for (const device of devices) await device.shows(QUESTION, text);
      }
      call.end();
      for (const device of devices) await device.settlesOn(QUESTION, STORY);
      await stack.backend.exited();
      await stack.backend.start();
      await continueFrom(asking, devices, STORY);
    });
  }

  stack.test("a response survives kill -9 of the node of the room and both pages", async () => {
    const [victim] = stack.cluster.nodes;
    const chat = await until("the node owns a room", async () => {
      const id = randomUUID();
      const { owner } = await victim.admin(`/v1/rooms/${stack.roomOf(id)}?details=true`);
      return owner === victim.id ? id : undefined;
    });
    const { other, devices, call } = await begin(chat);
    for (const { sockets } of devices) {
      const hosts = [...sockets.values()].map((url) => new URL(url).host);
      assert.deepEqual(hosts, [new URL(victim.url).host]);
    }
    await victim.kill();
    call.say(MIDDLE);
    for (const device of devices) await device.shows(QUESTION, BEGINNING + MIDDLE);
    call.say(END).end();
    for (const device of devices) await device.settlesOn(QUESTION, STORY);
    await continueFrom(other, devices, STORY);
  });
}
