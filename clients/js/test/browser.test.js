// Tests the client in a real browser, where scripts cannot see why a handshake failed and nodes
// check the page's origin.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";

import { Page } from "./support/browser.js";
import { listen, numbers, traffic } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutBrowser } from "./support/platform.js";
import { until, within } from "./support/wait.js";

describe("in a browser", { skip: withoutBrowser }, () => {
  /** @type {Cluster} */
  let cluster;
  /** @type {Page} */
  let page;
  /** @type {ReturnType<typeof listen>} */
  let sender;

  before(async () => {
    // Four nodes, so that a quorum remains after one is drained and another is killed.
    cluster = await Cluster.start(4);
    page = await Page.open();
    const urls = cluster.nodes.map(({ url }) => url);
    sender = listen({ url: urls, user: await cluster.userOf(cluster.nodes[0], "sender"), backoffMaxMs: 1_000 });
    await within("a welcome", sender.ready);
  });
  after(async () => {
    await sender?.close();
    await page?.stop();
    await cluster?.stop();
  });

  it("a cross-origin page finds the owner with /locate", async () => {
    const user = await cluster.userOf(cluster.nodes[1], "locate");
    assert.equal(await page.connect("locate", { url: cluster.nodes[0].url, user }), "n2");
    const { states, redirects } = await page.recorded("locate");
    assert.deepEqual([states, redirects], [[["connected", null]], []]);
  });

  it("a page finds the owner through a redirect message", async () => {
    const user = await cluster.userOf(cluster.nodes[2], "frame");
    const options = { url: cluster.nodes[0].url, user, withoutLocate: true };
    assert.equal(await page.connect("frame", options), "n3");
    assert.deepEqual((await page.recorded("frame")).redirects, ["not_owner"]);
  });

  it("a page resumes from a stored position after a reload", async () => {
    const user = await cluster.userOf(cluster.nodes[1], "resumes");
    const options = { url: cluster.nodes[0].url, user, autoAck: false };
    await page.connect("before", options);
    for (const number of numbers(3)) await sender.send({ user }, number);
    await until("all arrive", async () => (await page.recorded("before")).bodies.length === 3);
    const { epoch, offset } = await page.run("clients.before.client.position");
    await page.run("clients.before.client.close()");
    await sender.send({ user }, 3);
    await page.connect("after", { ...options, resume: { epoch, offset: offset - 1 } });
    await until("the remaining messages arrive", async () => (await page.recorded("after")).bodies.length === 2);
    const { bodies, recovered } = await page.recorded("after");
    assert.deepEqual([bodies, recovered], [[2, 3], [true]]);
    // Nothing was acked, so a client without a position receives every message again.
    await page.run("clients.after.client.close()");
    await page.connect("again", options);
    await until("all messages arrive again", async () => (await page.recorded("again")).bodies.length === 4);
    assert.deepEqual((await page.recorded("again")).recovered, [null]);
  });

  it("a client on a disallowed origin closes with the reason", async () => {
    const foreign = await Cluster.start(1, ["--allowed-origins", "https://chat.example"]);
    try {
      const url = foreign.nodes[0].url;
      for (const followRedirects of [true, false]) {
        const options = JSON.stringify({ url, user: "x", followRedirects });
        const message = await page.run(`openClient("foreign", ${options}).catch(({ code, message }) => [code, message])`);
        assert.equal(message[0], "not_allowed");
        assert.match(message[1], /--allowed-origins/);
        assert.equal(await page.run("clients.foreign.client.state"), "closed");
      }
    } finally {
      await foreign.stop();
    }
  });

  it("a page loses no message when its node drains or is killed", async () => {
    const [first, second, third] = cluster.nodes;
    const user = await cluster.userOf(third, "moves");
    assert.equal(await page.connect("moves", { url: [first.url, second.url], user }), "n3");
    const numbered = traffic(sender, { user });
    const recorded = () => page.recorded("moves");
    await until("traffic", async () => (await recorded()).bodies.length > 20);
    third.process.kill("SIGTERM");
    await within("the drained node exits", third.exit);
    // This process may see the node exit before the page has handled the node's last frames.
    await until("the page moves", () => page.run(`clients.moves.client.node !== "n3"`));
    const drained = await recorded();
    assert.ok(drained.redirects.includes("drain"));
    assert.ok(drained.states.every(([state]) => state === "connected"));
    await cluster.settled();
    // The sender may be on the same node, in which case it reconnects as well.
    await cluster.node(await page.run("clients.moves.client.node")).kill();
    const sent = numbered.sent();
    await until("traffic again", async () => (await recorded()).bodies.length > sent);
    const count = await numbered.stop();
    await until("all arrive", async () => (await recorded()).bodies.length >= count);
    assert.deepEqual((await recorded()).bodies, numbers(count));
  });
});
