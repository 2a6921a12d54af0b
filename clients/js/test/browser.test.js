// The client in a browser. Scripts see little of a failed handshake, and nodes check the page's origin.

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
    // A majority is left after one node has drained and another one is killed.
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

  it("a page of another origin finds the owner with /locate", async () => {
    const user = await cluster.userOf(cluster.nodes[1], "locate");
    assert.equal(await page.connect("locate", { url: cluster.nodes[0].url, user }), "n2");
    const { states, redirects } = await page.heard("locate");
    assert.deepEqual([states, redirects], [[["connected", null]], []]);
  });

  it("a page finds the owner through a redirect message", async () => {
    const user = await cluster.userOf(cluster.nodes[2], "frame");
    const options = { url: cluster.nodes[0].url, user, withoutLocate: true };
    assert.equal(await page.connect("frame", options), "n3");
    assert.deepEqual((await page.heard("frame")).redirects, ["not_owner"]);
  });

  it("a page resumes from a stored position after a reload", async () => {
    const user = await cluster.userOf(cluster.nodes[1], "resumes");
    const options = { url: cluster.nodes[0].url, user, autoAck: false };
    await page.connect("before", options);
    for (const number of numbers(3)) await sender.send({ user }, number);
    await until("all arrive", async () => (await page.heard("before")).bodies.length === 3);
    const { epoch, offset } = await page.run("clients.before.client.position");
    await page.run("clients.before.client.close()");
    await sender.send({ user }, 3);
    await page.connect("after", { ...options, resume: { epoch, offset: offset - 1 } });
    await until("the remaining messages arrive", async () => (await page.heard("after")).bodies.length === 2);
    const { bodies, recovered } = await page.heard("after");
    assert.deepEqual([bodies, recovered], [[2, 3], [true]]);
    // Nothing was acked, so a client without a position gets all messages.
    await page.run("clients.after.client.close()");
    await page.connect("again", options);
    await until("all messages arrive again", async () => (await page.heard("again")).bodies.length === 4);
    assert.deepEqual((await page.heard("again")).recovered, [null]);
  });

  it("a client that may not connect gets the reason and ends", async () => {
    const foreign = await Cluster.start(1, ["--allowed-origins", "https://chat.example"]);
    try {
      const url = foreign.nodes[0].url;
      for (const followRedirects of [true, false]) {
        const options = JSON.stringify({ url, user: "x", followRedirects });
        const message = await page.run(`open_("foreign", ${options}).catch(({ code, message }) => [code, message])`);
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
    const heard = () => page.heard("moves");
    await until("traffic", async () => (await heard()).bodies.length > 20);
    third.process.kill("SIGTERM");
    await within("the drained node ends", third.exit);
    // The page's script handles the last messages of the node later than this process sees the node exit.
    await until("the page moves", () => page.run(`clients.moves.client.node !== "n3"`));
    const drained = await heard();
    assert.ok(drained.redirects.includes("drain"));
    assert.ok(drained.states.every(([state]) => state === "connected"));
    await cluster.settled();
    // The sender may be on this node, too. It also reconnects.
    await cluster.node(await page.run("clients.moves.client.node")).kill();
    const sent = numbered.sent();
    await until("traffic again", async () => (await heard()).bodies.length > sent);
    const count = await numbered.stop();
    await until("all arrive", async () => (await heard()).bodies.length >= count);
    assert.deepEqual((await heard()).bodies, numbers(count));
  });
});
