// The dashboard in a browser: joins, crashes and drains, use by keyboard, with an API key, with a hundred nodes.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";
import { fileURLToPath } from "node:url";

import { connect } from "../../clients/js/src/index.js";
import { Browser } from "../../clients/js/test/support/chromium.js";
import { Cluster } from "../../clients/js/test/support/cluster.js";
import { WebSocket, withoutBrowser } from "../../clients/js/test/support/platform.js";
import { until } from "../../clients/js/test/support/wait.js";
import { FakeNode, shareOf } from "./support/fake_node.js";

/** @param {string} name */
const artefact = (name) => fileURLToPath(new URL(`../artefacts/${name}.png`, import.meta.url));

const EVENTS = `document.querySelector("#events").textContent`;
const STATUS = `document.querySelector("#status").textContent`;
const ANSWER = `document.querySelector("#user-answer").textContent`;
/** Returns an expression for the cells in the column with this heading. @param {string} heading */
const column = (heading) => `(() => {
  const headings = [...document.querySelectorAll("thead th")].map((th) => th.textContent);
  const index = headings.indexOf(${JSON.stringify(heading)});
  return [...document.querySelectorAll("#members tr")].map((tr) => tr.cells[index].textContent);
})()`;
const TOTALS = `Object.fromEntries([...document.querySelectorAll(".total")].map((total) =>
  [total.querySelector("dt").textContent, total.querySelector("dd").textContent]))`;

/** @param {string} url @param {object} [how] */
async function open(url, how = { width: 1400 }) {
  const page = new Browser();
  await page.start(url);
  try {
    await page.appear(how);
  } catch (error) {
    await page.stop();
    throw error;
  }
  return page;
}

describe("the dashboard", { skip: withoutBrowser }, () => {
  describe("of a cluster", () => {
    /** @type {Cluster} */
    let cluster;
    /** @type {Browser} */
    let page;

    before(async () => {
      cluster = await Cluster.start(3);
      page = await open(`http://${cluster.nodes[0].adminAddress}/`);
      await page.until("three members", `${column("State")}.join() === "alive,alive,alive"`);
    });
    after(async () => {
      await page?.stop();
      await cluster?.stop();
    });

    it("finds a user, with the keyboard only", async () => {
      const user = await cluster.userOf(cluster.nodes[2], "reader");
      await page.run(`document.querySelector("#events").focus()`);
      await page.press("Tab");
      assert.equal(await page.run("document.activeElement.id"), "user");
      await page.type(user);
      await page.press("Enter");
      await page.until("an answer", `${ANSWER}.includes("Ownern3")`);
      assert.match(await page.run(ANSWER), /Backupsn[12], n[12].*Sessionsnone: offline/);
      const client = connect({ url: cluster.nodes[2].url, user, WebSocket });
      await client.send({ user }, "to myself");
      // The page refreshes the answer by itself.
      const isThere = `/Inboxat position 1, epoch \\S+Receivedup to \\d, \\d waitingSessions\\S+ at n3 since \\d/.test(${ANSWER})`;
      await page.until("the session and the inbox", isThere);
      await client.close();
    });

    it("shows a join, a crash and a drain", async () => {
      const parts = `document.querySelectorAll("#ring path").length`;
      await cluster.join();
      await page.until("n4 is up", `${column("State")}.length === 4 && ${parts} === 4 && ${EVENTS}.includes("n4 is up")`);
      await cluster.settled();
      await page.until("all copies are made", `${TOTALS}["Under-replicated"] === "0"`);
      await cluster.nodes[1].kill();
      await page.until("n2 is down", `${column("State")}[1] === "down" && ${parts} === 3 && ${EVENTS}.includes("n2 is down")`);
      await page.picture(artefact("dashboard-crash"));
      assert.deepEqual(page.errors, []);
      cluster.nodes[0].process.kill("SIGTERM");
      await cluster.nodes[0].exit;
      await page.until("the page reports that its node is gone", `${STATUS}.includes("does not answer")`);
      assert.equal((await page.run(column("State"))).length, 4, "the page keeps the last known members");
    });
  });

  it("asks for a key, keeps it for the session, and shows nothing without one", async () => {
    const key = "0123456789abcdef0123456789abcdef";
    /** @type {Browser | undefined} */
    let page;
    const fake = await FakeNode.start(3, key);
    try {
      page = await open(fake.url);
      const form = `document.querySelector("#key-form")`;
      const refused = `document.querySelector("#key-refused").textContent`;
      await page.until("the form", `!${form}.hidden && document.activeElement.id === "key"`);
      await page.type("schlüssel-→");
      await page.press("Enter");
      await page.until("the page reports an invalid key", `${refused}.includes("visible ASCII")`);
      await page.run(`document.querySelector("#key").value = ""`);
      await page.type("wrong");
      await page.press("Enter");
      await page.until("the node refuses the key", `!${form}.hidden && ${refused}.includes("does not know")`);
      assert.equal((await page.run(column("Node"))).length, 0);
      await page.type(key);
      await page.press("Enter");
      await page.until("members", `${column("Node")}.length === 3 && ${form}.hidden`);
      assert.equal(await page.run("localStorage.length"), 0);
      fake.key = "another-key-0123456789";
      await page.until("the page asks for a new key", `!${form}.hidden`);
    } finally {
      await page?.stop();
      await fake.stop();
    }
  });

  describe("of a fake cluster", () => {
    const COUNT = 12;
    /** @type {FakeNode} */
    let fake;
    /** @type {Browser} */
    let page;

    before(async () => {
      fake = await FakeNode.start(COUNT);
      page = await open(fake.url);
    });
    after(async () => {
      await page?.stop();
      await fake?.stop();
    });

    it("shows the members and the load of its node", async () => {
      const isRate = (name, rate) => `/^(${rate})\\d\\/s$/.test(${TOTALS}["${name}"])`;
      await page.until("rates", `${isRate("Messages in", "9|10")} && ${isRate("Messages out", "19|20")}`);
      const totals = await page.run(TOTALS);
      const others = ["Nodes alive", "Under-replicated", "Sessions here", "Pending sends"].map((name) => totals[name]);
      assert.deepEqual(others, ["10 of 12", "6", "1,002", "7"]);
      const states = await page.run(column("State"));
      assert.deepEqual([states[0], states[7], states[9], states[11]], ["alive", "suspect", "down", "draining"]);
    });

    it("draws the ring to scale", async () => {
      const covered = await page.run(`(() => {
        const places = [...Array(1000).keys()].map((place) => (place / 1000) * 2 * Math.PI);
        const points = places.map((angle) => new DOMPoint(75 * Math.sin(angle), -75 * Math.cos(angle)));
        return [...document.querySelectorAll("#ring path")].map((path) =>
          points.filter((point) => path.isPointInFill(point)).length / 1000);
      })()`);
      assert.equal(covered.length, COUNT);
      covered.forEach((share, index) => assert.ok(Math.abs(share - shareOf(index, COUNT)) < 0.006, `${index}: ${share}`));
    });

    it("shows the answer for the last user that was entered", async () => {
      const answers = [];
      fake.onUser = (user) => new Promise((resolve) => answers.push({ user, resolve }));
      const found = (user, owner) => ({ user, owner, successors: [], inbox: null, sessions: [] });
      for (const [index, user] of ["alice", "bob"].entries()) {
        await page.run(`document.querySelector("#user").value = ""; document.querySelector("#user").focus()`);
        await page.type(user);
        await page.press("Enter");
        await until("the request", () => answers.length === index + 1);
      }
      answers[1].resolve(found("bob", "node-2"));
      await page.until("the second answer", `${ANSWER}.includes("Ownernode-2")`);
      answers[0].resolve(found("alice", "node-1"));
      await until("the next request", () => answers.length === 3);
      assert.equal(answers[2].user, "bob");
      assert.match(await page.run(ANSWER), /Ownernode-2/);
      answers[2].resolve(found("bob", "node-5"));
      await page.until("the third answer", `${ANSWER}.includes("Ownernode-5")`);
    });

    it("reports that its node is gone, and recovers when it is back", async () => {
      await fake.stop();
      await page.until("the page reports the failure", `${STATUS}.includes("does not answer")`);
      await fake.resume();
      await page.until("the page is live", `${STATUS} === "live"`);
      assert.equal(await page.run(EVENTS), "", "no member has changed");
    });
  });

  it("fits a hundred nodes on a phone, light and dark", async () => {
    const fake = await FakeNode.start(100);
    const page = await open(fake.url);
    try {
      await page.until("a hundred members", `${column("Node")}.length === 100`);
      for (const dark of [false, true]) {
        await page.appear({ width: 390, height: 844, phone: true, dark });
        await page.until("the layout", "innerWidth === 390");
        assert.equal(await page.run(`document.documentElement.scrollWidth > document.documentElement.clientWidth`), false);
        await page.picture(artefact(`dashboard-phone${dark ? "-dark" : ""}`));
      }
      assert.deepEqual(page.errors, []);
    } finally {
      await page.stop();
      await fake.stop();
    }
  });
});
