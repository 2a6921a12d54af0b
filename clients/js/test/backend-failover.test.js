// Tests `ringpost/backend` while nodes crash or are paused.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { backendOf, bodiesIn } from "./support/backend.js";
import { numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until } from "./support/wait.js";

async function start(test, count = 3) {
  const cluster = await Cluster.start(count);
  test.after(() => cluster.stop());
  return cluster;
}

describe("the backend client with several nodes", { skip: withoutCluster }, () => {
  for (const [signal, victim] of [["SIGKILL", "its node"], ["SIGKILL", "another node"], ["SIGSTOP", "its node"]]) {
    it(`delivers exactly once and in order when the room's owner (${victim}) receives ${signal}`, async (test) => {
      const cluster = await start(test);
      const to = { room: "r" };
      await backendOf(cluster.nodes).addMember("r", "ann");
      const owner = cluster.node((await backendOf(cluster.nodes).getRoom("r", { details: true })).owner);
      const others = cluster.nodes.filter((node) => node !== owner);
      const backend = backendOf(victim === "its node" ? [owner, ...others] : [...others, owner], {
        intercept({ json }, forward) {
          if (json?.[0].body === 0) setImmediate(() => owner.process.kill(signal));
          return forward();
        },
      });

      let [text, receipts] = ["", undefined];
      async function* model() {
        const list = numbers(60).map((body) => ({ from: body % 3 ? "shop" : "desk", to, body }));
        backend.send(list).then((all) => (receipts = all), (error) => (receipts = [error]));
        for (let number = 0; !receipts; number += 1) {
          text += `${number} `;
          yield new Promise((resolve) => setTimeout(resolve, 5, `${number} `));
        }
      }
      assert.equal((await backend.pipe(model, { from: "bot", to, joinMs: 0 })).ended, "done");
      assert.deepEqual(receipts.filter(({ status }) => status !== "accepted"), []);
      assert.ok(owner.process.killed);

      if (signal === "SIGSTOP") owner.process.kill("SIGCONT");
      await cluster.settled();
      assert.deepEqual(await bodiesIn(backend, "r"), [text, ...numbers(60)]);
    });
  }

  it("keeps a long batch in order if its node is killed partway through a request", async (test) => {
    const cluster = await start(test);
    const reader = backendOf(cluster.nodes);
    await reader.addMember("r", "ann");
    const owner = cluster.node((await reader.getRoom("r", { details: true })).owner);
    const [entry, other] = cluster.nodes.filter((node) => node !== owner);
    const backend = backendOf([entry, other]);
    const list = numbers(1000).map((n) => ({ from: n % 3 ? "shop" : "desk", to: { room: "r" }, id: `${n}`, body: "x".repeat(2000) }));
    const sending = backend.send(list);
    await until("some are stored", async () => (await backendOf([owner]).getRoom("r", { details: true })).stored > 0);
    await entry.kill();
    assert.deepEqual((await sending).filter(({ status }) => status !== "accepted"), []);

    const stored = [];
    for (let before, more = true; more; before = `${stored[0].epoch}:${stored[0].offset}`) {
      const page = await backend.getRoomMessages("r", { before, limit: 1000 });
      stored.unshift(...page.messages);
      more = page.more;
    }
    assert.deepEqual(stored.map(({ id }) => Number(id)), numbers(1000));
    assert.ok(backend.requests.filter(({ method }) => method === "POST").length <= 20);
  });

  it("does not let a paused node undo a later change when it resumes", async (test) => {
    const cluster = await start(test);
    const [paused] = cluster.nodes;
    const backend = backendOf(cluster.nodes, { attemptTimeoutMs: 3000 });
    await backend.addMember("r", "ann");
    paused.process.kill("SIGSTOP");
    await backend.addMember("r", "bob");
    await backend.removeMember("r", "bob");
    paused.process.kill("SIGCONT");
    await backendOf([paused]).addMember("r", "cy");
    assert.deepEqual((await backend.getMembers("r")).members.map(({ user }) => user), ["ann", "cy"]);
  });

  it("aborts the model and fails when no node is left", async (test) => {
    const { nodes } = await start(test, 1);
    const backend = backendOf(nodes, { timeoutMs: 3000 });
    let signal;
    const model = (abortSignal) => new Promise(() => (signal = abortSignal));
    const failing = assert.rejects(backend.pipe(model, { from: "bot", to: { room: "r" } }), { retry: true });
    await until("the model runs", () => signal);
    await nodes[0].kill();
    await failing;
    assert.ok(signal.aborted);
    await assert.rejects(backend.send([{ from: "a", to: { room: "r" }, body: 1 }]), { retry: true });
  });
});
