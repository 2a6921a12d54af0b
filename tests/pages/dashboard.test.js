// Browser tests for the dashboard. Some use real nodes. Others use a fake cluster, which provides
// exact metrics, a hundred nodes, or a flood of events.

import assert from "node:assert/strict";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, describe, it } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { connect } from "../../clients/js/src/index.js";
import { Browser } from "../../clients/js/test/support/chromium.js";
import { Cluster } from "../../clients/js/test/support/cluster.js";
import { WebSocket, withoutBrowser } from "../../clients/js/test/support/platform.js";
import { until } from "../../clients/js/test/support/wait.js";
import { collectAlerts } from "../../src/serve/admin/page/attention.js";
import { Stats } from "../../src/serve/admin/page/stats.js";
import { artefact } from "./support/demo.js";
import { FakeNode, NOW, report } from "./support/fake_node.js";

const named = (name) => `[aria-label="${name}"]`;
const legend = (chart) => `${named(chart)} + .legend .swatch`;

class Dashboard extends Browser {
  /**
   * Navigates to `url`, forcing a full page load.
   * @param {string} url
   */
  async visit(url) {
    // An earlier test may have tabbed out of the document, and then `:focus` would match nothing.
    await this.call("Emulation.setFocusEmulationEnabled", { enabled: true });
    await this.call("Page.navigate", { url: "about:blank" });
    await this.call("Page.navigate", { url });
    await this.shows("#status", /live|key/);
  }

  /**
   * Returns the text of each visible element that matches `selector`.
   * @param {string} selector
   */
  texts(selector) {
    return this.run(`[...document.querySelectorAll(${JSON.stringify(selector)})]
      .filter((it) => it.checkVisibility()).map((it) => it.innerText.replace(/\\s+/g, " ").trim())`);
  }

  /**
   * Waits until some element matches `expected`. If `expected` is an array, the texts of all the
   * elements must equal it.
   * @param {string | RegExp | string[]} expected
   */
  async shows(selector, expected) {
    let texts;
    await until(`${selector} shows ${expected}`, async () => {
      texts = await this.texts(selector);
      if (Array.isArray(expected)) return isDeepStrictEqual(texts, expected);
      return texts.some((text) => (expected instanceof RegExp ? expected.test(text) : text === expected));
    }).catch(({ message }) => assert.fail(`${message}, but found ${JSON.stringify(texts)}`));
  }

  /**
   * Presses Tab until `selector` is focused.
   * @param {string} selector
   */
  tabTo(selector) {
    return until(`Tab reaches ${selector}`, async () => (await this.run(`document.activeElement.matches('${selector}')`)) || void (await this.press("Tab")));
  }

  /**
   * @param {"user" | "room"} kind
   * @param {string} name
   */
  async find(kind, name) {
    await this.press("/");
    await this.type(name);
    if (kind === "room") await this.tabTo("[value=room]");
    await this.press("Enter");
    await this.shows("#title:focus", `${kind === "room" ? "Room" : "User"} ${name}`);
    await this.shows("#tail-status", "listening");
  }

  /** @param {string} body */
  async send(body) {
    await this.tabTo("#body");
    await this.run("document.activeElement.select()");
    await this.type(body);
    await this.tabTo("#send button");
    await this.press("Enter");
  }
}

describe("cluster stats", () => {
  /**
   * Feeds `stats` the response to its next request and returns the sample count at each step.
   * `ends` maps each node to the time of its last sample.
   */
  function respond(stats, now, ends) {
    const nodes = Object.entries(ends).map(([id, end]) => [id, report(stats.since, end)]);
    stats.add({ now, nodes: Object.fromEntries(nodes), missing: [] });
    return stats.steps().map(({ length }) => length);
  }

  it("wait for late samples, count each sample once, and retain a dead node's history", () => {
    const stats = new Stats();
    respond(stats, NOW, { a: NOW, b: NOW });
    assert.deepEqual(respond(stats, NOW + 5_001, { a: NOW + 5_000, b: NOW }), Array(181).fill(2));
    assert.deepEqual(respond(stats, NOW + 7_000, { a: NOW + 5_000 }).slice(-3), [2, 2, 1]);
  });

  it("are refetched when a node appears or the clock moves backward", () => {
    const stats = new Stats();
    respond(stats, NOW, { a: NOW });
    for (const now of [NOW, NOW - 3_600_000]) {
      respond(stats, now, { a: now, b: now });
      assert.deepEqual(respond(stats, now, { a: now, b: now }), Array(181).fill(2));
    }
  });

  it("show one alert for a dead node, with its critical effects", () => {
    const stats = new Stats();
    const alert = (name, severity) => ({ name: `Ringpost${name}`, severity, summary: `${name} on this node`, firing: false });
    const symptoms = [alert("LinkDown", "warning"), alert("DeliverySlow", "warning"), alert("UnderReplicated", "critical")];
    const alerts = [...symptoms, alert("DiskFailed", "critical")];
    stats.add({ now: NOW, nodes: { a: { ...report(0), alerts } }, missing: [] });
    const collect = (state) => collectAlerts({ node: "a", members: [{ id: "b", state }] }, stats);
    const [down, ...others] = collect("down");
    assert.match(`${down.summary}: ${down.description}`, /^b is down: .* UnderReplicated on a\.$/);
    assert.deepEqual(others.map(({ name }) => name), ["RingpostDiskFailed"]);
    for (const symptom of symptoms) symptom.firing = true;
    assert.equal(collect("alive").length, 4);
  });

  it("raise cluster-wide alerts with the same wording as the Prometheus rules", async () => {
    const [stats, other] = [new Stats(), { ...report(0), version: "2.0.0" }];
    for (const sample of other.samples) sample.members_alive = 1;
    stats.add({ now: NOW, nodes: { a: report(0), b: other }, missing: [] });
    const alerts = collectAlerts({ node: "a", members: [] }, stats);
    assert.deepEqual(alerts.map(({ name }) => name), ["RingpostViewsDiffer", "RingpostVersionsDiffer"]);
    const rules = await readFile(new URL("../../deploy/prometheus/alerts.yml", import.meta.url), "utf8");
    for (const { name, severity, summary, description } of alerts) {
      const rule = rules.split("- alert: ").find((it) => it.startsWith(name)).replace("{{ $labels.job }}", "the cluster");
      for (const text of [severity, summary, description]) assert.ok(rule.includes(text), text);
    }
  });
});

describe("the dashboard", { skip: withoutBrowser }, () => {
  const page = new Dashboard();
  before(async () => {
    await page.start("about:blank");
    await page.emulate({ width: 1400 });
  });
  // Any attempt to load a cross-origin resource also shows up as an error.
  afterEach(() => assert.deepEqual(page.errors.splice(0), []));
  after(() => page.stop());

  describe("with real nodes", () => {
    /** @type {Cluster} */
    let cluster;
    const visit = (hash = "") => page.visit(`http://${cluster.nodes[0].adminAddress}/${hash}`);
    function connectAs(test, user) {
      const client = connect({ url: cluster.nodes[2].url, user, WebSocket });
      test.after(() => client.close());
      return client;
    }
    before(async () => (cluster = await Cluster.start(3)));
    after(() => cluster?.stop());

    it("tails a user on another node and sends a message using only the keyboard", async (test) => {
      const user = await cluster.userOf(cluster.nodes[2], "reader");
      await visit();
      await page.find("user", user);
      await page.send("no JSON");
      await page.shows("#receipt", /not valid JSON/);
      await page.send('"private"');
      await page.shows("#receipt", /^accepted: test-\w+, \d replicas$/);
      await page.shows("#summary", /State offline Pending in inbox 1 .* Owner n3/);
      const bodies = [];
      connectAs(test, user).on("message", ({ body }) => void bodies.push(body));
      for (const event of [/ accepted dashboard reader/, /n3 connected/, /n3 delivered/, /n3 acknowledged/]) await page.shows("#tail tr", event);
      assert.deepEqual(bodies, ["private"]);
      assert.doesNotMatch(String(await page.texts("#main")), /private/);
      await page.shows(`#details ${named("Sessions")} tr`, / n3 .* 127\.0\.0\.1/);
      await page.screenshot(artefact("dashboard-user"));
    });

    it("shows why a message was rejected and includes other nodes' metrics", async (test) => {
      const user = await cluster.userOf(cluster.nodes[1], "writer");
      await visit(`#user=${user}`);
      await page.shows("#tail-status", "listening");
      await assert.rejects(connectAs(test, user).send({ user: "nobody" }, 1, { qos: 0, id: "lost" }));
      for (const part of ["#tail", "#details"]) await page.shows(`${part} tr`, /rejected writer\S+ nobody .*offline.* id lost/);
      await page.click("nav a");
      await page.shows(legend("Rejections"), /^offline/);
      await page.shows(legend("Sessions"), ["all 1", "n1 0", "n2 1", "n3 0"]);
      await page.shows("#nodes tr", /^n2 alive .* of 1 GiB/);
    });

    it("promptly retries a failed room list request", async () => {
      await page.call("Network.enable");
      await page.call("Network.setBlockedURLs", { urls: ["*/v1/rooms*"] });
      await page.run(`location.hash = "rooms"`);
      await page.shows("#error", /Retrying/);
      await page.call("Network.setBlockedURLs", { urls: [] });
      await page.shows("#status", /live/);
    });

    it("lists and tails a room, rendering malicious names and bodies as text", async (test) => {
      const [user, room] = ["<img src=x onerror=alert(1)>", "<i>a/../b?c=d&e#f+%41 ü"];
      const client = connectAs(test, user);
      await Promise.all([client.join(room), client.join("quiet")]);
      await cluster.nodes[1].admin(`/v1/rooms/${encodeURIComponent(room)}/members/${encodeURIComponent(user)}`, { method: "PUT" });
      await visit();
      await page.find("room", room);
      // The checkbox moves when the room's summary appears above it.
      await page.shows(`${named("Members")} a`, [user]);
      await page.click("#bodies");
      await page.shows("#tail-status", "listening");
      await page.send('["<img src=x>",12345678901234567890]');
      await page.shows("#tail code", '["<img src=x>",12345678901234567890]');
      assert.deepEqual(await page.texts("main img, main i"), []);
      await page.click(`${named("Users present")} a`);
      await page.shows(`${named("Conversations")} a`, [room, "dashboard"]);
      await page.click("nav a:last-child");
      await page.shows("#summary a", [room, "quiet"]);
      await page.click("#prefix");
      await page.type(room.slice(0, -1));
      await page.shows("#summary a", [room]);
    });

    it("ignores spaces around a name in the search box", async (test) => {
      await connectAs(test, "alice").join("lobby");
      await visit();
      await page.press("/");
      await page.type(" alice ");
      await page.press("Enter");
      await page.shows("#summary", /State online/);
    });

    it("says that a room does not exist until it is used", async (test) => {
      await visit("#room=unused");
      await page.shows("#summary h2", ["No such room"]);
      assert.deepEqual(await page.texts("#details h2"), ["Recent rejections"]);
      await connectAs(test, "alice").join("unused");
      await page.shows("#summary", /^Users present 1 Members 0/);
    });

    it("shows a join, a drain and a crash", async () => {
      await visit();
      await cluster.join();
      await page.shows("#totals .card", "Nodes up 4 of 4");
      await cluster.settled();
      cluster.nodes[3].process.kill("SIGTERM");
      await page.shows("#totals .card", "Nodes up 3 of 3");
      await cluster.nodes[1].kill();
      await page.shows("#attention b", "n2 is down");
      assert.doesNotMatch(String(await page.texts("#attention")), /n4 is down/);
      await page.shows("#totals .card", "Nodes up 2 of 3");
      await page.screenshot(artefact("dashboard-crash"));
    });
  });

  describe("with an archived room", () => {
    /** @type {Cluster} */
    let cluster;
    let directory = "";
    before(async () => {
      directory = await mkdtemp(join(tmpdir(), "ringpost-archive-"));
      cluster = await Cluster.start(1, ["--archive", "--data-dir", join(directory, "data"), "--passivate-after=1s"]);
      const [node] = cluster.nodes;
      await node.admin("/v1/rooms/old/members/alice", { method: "PUT" });
      await until("the room is archived", async () => (await node.admin("/v1/rooms/old?details=true")).passive);
    });
    after(async () => {
      await cluster?.stop();
      await rm(directory, { recursive: true });
    });

    it("lists it after the rooms in memory", async (test) => {
      const [node] = cluster.nodes;
      const client = connect({ url: node.url, user: "bob", WebSocket });
      test.after(() => client.close());
      await client.join("recent");
      await page.visit(`http://${node.adminAddress}/#rooms`);
      await page.shows("#summary tbody tr", ["recent n1 0 1 0 0 –", "old n1 0 0 archived archived –"]);
    });

    it("counts its members from the start", async () => {
      await page.visit(`http://${cluster.nodes[0].adminAddress}/#room=old`);
      // The status turns live with the first response. Waiting would let a refresh correct the count.
      assert.match(String(await page.texts("#summary")), /Members 1 /);
    });
  });

  it("stops saying that all nodes are responding when its own node hangs or dies", async (test) => {
    const cluster = await Cluster.start(1);
    test.after(() => cluster.stop());
    const [node] = cluster.nodes;
    await page.visit(`http://${node.adminAddress}/`);
    for (const signal of ["SIGSTOP", "SIGKILL"]) {
      await page.shows("#attention li", ["No alerts. All nodes are responding."]);
      node.process.kill(signal);
      await page.shows("#attention li", /^warning No update from n1 since \d/);
      assert.doesNotMatch(String(await page.texts("#attention")), /All nodes/);
      node.process.kill("SIGCONT");
    }
  });

  it("prompts for a key, stores it per tab, and cannot send with a read-only key", async (test) => {
    const [full, readOnly] = ["f", "r"].map((letter) => letter.repeat(32));
    const directory = await mkdtemp(join(tmpdir(), "ringpost-keys-"));
    test.after(() => rm(directory, { recursive: true }));
    await writeFile(join(directory, "keys"), `${full}\n${readOnly} read-only\n`, { mode: 0o600 });
    // Start empty, because `Cluster.start` would query the nodes without a key.
    const cluster = await Cluster.start(0, ["--api-keys-file", join(directory, "keys")]);
    test.after(() => cluster.stop());
    await cluster.join();
    async function enter(key, selector, expected) {
      await page.shows("#key:focus", "");
      assert.deepEqual(await page.texts("main"), []);
      await page.type(key);
      await page.press("Enter");
      await page.shows(selector, expected);
    }
    const url = `http://${cluster.nodes[0].adminAddress}/#user=bob`;
    await page.visit(url);
    await enter("schlüssel-→", "#key-error", /printable ASCII/);
    await enter("wrong", "#key-error", /Invalid API key/);
    await enter(readOnly, "#tail-status", "listening");
    await page.visit(url);
    await page.send("1");
    await page.shows("#receipt", /^not_allowed/);
    await page.click("#forget");
    await enter(full, "#tail-status", "listening");
    await page.send("1");
    await page.shows("#receipt", /^accepted/);
    assert.equal(await page.run("localStorage.length"), 0);
  });

  it("omits the alerts that a restart leaves behind, unless they fire", async (test) => {
    const fake = await FakeNode.start(3);
    test.after(() => fake.stop());
    const pending = (name) => ({ name: `Ringpost${name}`, severity: "critical", summary: name, firing: false });
    const onStartup = ["NoQuorum", "PartitionsUnavailable", "LinkDown", "UnderReplicated", "NotReady"].map(pending);
    const suspect = pending("MembersSuspect");
    fake.alerts = { "node-1": [suspect], "node-2": onStartup };
    await page.visit(fake.url);
    await page.shows("#attention code", ["RingpostNotReady"]);
    fake.alerts = { "node-1": [suspect] };
    await page.shows("#attention li", ["No alerts. All nodes are responding."]);
    suspect.firing = true;
    await page.shows("#attention code", ["RingpostMembersSuspect"]);
  });

  describe("with a fake cluster", () => {
    /** @type {FakeNode} */
    let fake;
    const userAt = (owner) => ({ owner, successors: [], sessions: [], recent: [] });
    before(async () => (fake = await FakeNode.start(12)));
    after(() => fake?.stop());

    it("shows conflicts, missing directories, accepted losses and failed disks", async (test) => {
      const original = structuredClone(fake.cluster);
      test.after(() => (fake.cluster = original));
      const peer = { address: "10.0.0.9", cluster_id: "00000000000000c2" };
      const reasons = Object.entries({ a: "other_cluster", b: "diverged", c: "forced_out" });
      fake.cluster.members[2].disk = "failed";
      Object.assign(fake.cluster, {
        conflicts: reasons.map(([node, reason]) => ({ ...peer, node, reason })),
        missing_directories: ["node-2"],
        accepted_losses: [{ node: "c", ts: NOW, partitions: 1365 }],
        bootstrap: { missing_seeds: ["d:7101"], missing_members: 1 },
      });
      await page.visit(fake.url);
      for (const summary of [
        "a at 10.0.0.9 belongs to cluster 00000000000000c2",
        "b at 10.0.0.9 has continued this cluster separately",
        "c at 10.0.0.9 was forced out",
        "node-2 is running without its previous data directory",
        "The first bootstrap is waiting for d:7101, 1 more for --min-members",
      ]) {
        await page.shows("#attention b", summary);
      }
      await page.shows("#map tbody tr", /^c .* 1,365$/);
      await page.shows("#nodes tbody tr", /^node-3 alive .* failed /);

      fake.cluster.forced_out = true;
      await page.shows("#attention b", "node-1 was forced out");
      assert.ok(!(await page.texts("#attention b")).includes("c at 10.0.0.9 was forced out"));
    });

    it("aggregates node metrics and groups nodes by zone", async () => {
      await page.visit(fake.url);
      await page.shows("#totals dd", ["10 of 12", "2,000", "100/s", "200/s", "10.8 ms", "12/s", "2.5 GiB", "5"]);
      await page.shows(legend("Latency"), ["p50 1 ms", "p90 9 ms", "p99 10.8 ms"]);
      await page.shows(legend("Rejections"), ["offline 10/s", "too_large 2/s"]);
      await page.shows(legend("Memory"), ["cluster 25%", "fullest node 25%"]);
      await page.shows(legend("Conversations"), ["active 30", "passive 400"]);
      await page.shows(legend("Feed lag"), ["webhook 1.5 s", "archive 0 ms"]);
      await page.shows("#map tbody tr", "00000000000000c1 node-2 node-1, node-2, node-3 yes node-10 7 of 4,096, 7 waiting for node-10 30 to node-2");
      await page.shows("#nodes tbody th", ["Zone a · 6 of 6 up · 46.2% of the ring", "Zone b · 4 of 6 up · 53.8% of the ring"]);
    });

    it("draws charts to scale and shows past values via the keyboard", async () => {
      await page.tabTo(named("Sessions"));
      for (const [key, sessions] of [["ArrowLeft", "1,990"], ["Home", "200"], ["ArrowLeft", "200"], ["PageUp", "320"]]) {
        await page.press(key);
        await page.shows(legend("Sessions"), [`all ${sessions}`]);
      }
      // The curve rises from 200 to 2,000, and the cursor spans the whole axis, from 0 to 2,000.
      const [curve, axis] = await page.run(`[".curve", ".cursor"].map((it) => document.activeElement.querySelector(it).getBBox().height)`);
      assert.equal(curve / axis, 0.9);
    });

    it("lists each alert once, most urgent first", async () => {
      const alert = { name: "RingpostNotReady", severity: "warning", summary: "this node is not ready" };
      fake.alerts = { "node-1": [{ ...alert, firing: false }], "node-2": [{ ...alert, firing: true }] };
      await page.shows("#attention li > :nth-child(2)", ["node-10 is down", "node-2 is not ready (also node-1)", "node-8 is not responding to node-1"]);
      await page.shows("#attention .state", ["critical", "warning", "pending"]);
    });

    it("cancels the previous user's requests and tail on navigation", async () => {
      let respondToAlice;
      fake.onUser = (user) => (user === "alice" ? new Promise((resolve) => (respondToAlice = resolve)) : userAt("node-2"));
      await page.find("user", "alice");
      await until("the request", () => respondToAlice);
      await page.find("user", "bob");
      await page.shows("#summary", /Owner node-2/);
      respondToAlice(userAt("node-1"));
      await new Promise((resolve) => (fake.onUser = () => new Promise(resolve)));
      assert.match(String(await page.texts("#summary")), /Owner node-2/);
      assert.equal(fake.tails.size, 1);
    });

    it("keeps the newest events and preserves focus during a flood", async () => {
      const [tail] = fake.tails;
      const event = (number) => `:\n\ndata: ${JSON.stringify({ at: NOW + number, event: "sent", from: `u${number}` })}\n\n`;
      tail.write(Array.from({ length: 5_000 }, (_, number) => event(number)).join("") + event(5_000).slice(0, 20));
      await page.shows("#tail tr:first-child a", "u4999");
      await page.tabTo("#tail a");
      tail.write(event(5_000).slice(20));
      await page.shows("#tail tr:nth-child(2) a:focus", "u4999");
      assert.equal((await page.texts("#tail a")).length, 200);
    });

    it("buffers events while the tail is paused", async () => {
      await page.click("#paused");
      const [tail] = fake.tails;
      tail.end(`data: ${JSON.stringify({ at: NOW + 9_000, event: "sent", from: "late" })}\n\n`);
      await until("the page has drained the stream and reconnected", () => fake.tails.size === 1 && !fake.tails.has(tail));
      assert.equal((await page.texts("#tail a"))[0], "u5000");
      await page.click("#paused");
      await page.shows("#tail a", "late");
    });

    it("reports that its node is unreachable and recovers when the node returns", async () => {
      fake.onUser = () => userAt("node-5");
      await fake.stop();
      await page.shows("#error", /not responding/);
      await page.shows("#summary.stale", /Owner node-2/);
      await fake.resume();
      await page.shows("#summary:not(.stale)", /Owner node-5/);
      await page.shows("#tail-status", "listening");
      await page.shows("#tail .warning", ["gap", "gap"]);
    });

    it("fits a hundred nodes and a long name on a phone, in light and dark mode", async (test) => {
      const large = await FakeNode.start(100);
      test.after(() => large.stop());
      const backgrounds = new Set();
      for (const [url, dark] of [[large.url, false], [`${fake.url}#user=${"w".repeat(200)}`, true]]) {
        await page.emulate({ width: 390, height: 844, phone: true, dark });
        await page.visit(url);
        assert.equal(await page.run("document.documentElement.scrollWidth"), 390);
        backgrounds.add(await page.run("getComputedStyle(document.body).backgroundColor"));
        await page.screenshot(artefact(`dashboard-phone${dark ? "-dark" : ""}`));
      }
      assert.equal(backgrounds.size, 2);
    });
  });
});
