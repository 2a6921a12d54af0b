// Checks that the library opens the IndexedDB database of each release, from tests/data. If a test
// here fails, users lose their unsent messages when a site upgrades.

import assert from "node:assert/strict";
import { globSync, readFileSync } from "node:fs";
import { describe, it } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { Page } from "./support/browser.js";
import { Cluster } from "./support/cluster.js";
import { withoutBrowser } from "./support/platform.js";
import { until } from "./support/wait.js";

const DATA = `${import.meta.dirname}/../../../tests/data`;
const FIXTURES = globSync("*/browser.json", { cwd: DATA });
const TEN_YEARS_MS = 3653 * 24 * 3600 * 1000;

/** Runs in the page, and recreates a recorded database. */
function createDatabase({ name, version, stores }) {
  const request = indexedDB.open(name, version);
  request.onupgradeneeded = () => {
    for (const { name, indexes, records } of stores) {
      const store = request.result.createObjectStore(name);
      for (const { name, keyPath } of indexes) store.createIndex(name, keyPath);
      for (const { key, value } of records) store.put(value, key);
    }
  };
  return new Promise((resolve) => (request.onsuccess = () => resolve(request.result.close())));
}

/** Runs in the page, and opens Ann's chat at the given time, whatever today's date. */
async function openChat(url, unixMs) {
  Date.now = () => unixMs + Math.round(performance.now());
  const modules = ["index", "live/index", "storage"].map((path) => import(`/src/${path}.js`));
  const [{ connect }, { conversations }, { indexedStorage }] = await Promise.all(modules);
  const storage = indexedStorage({ user: "ann", onError: console.error });
  const list = conversations(connect({ url, user: "ann", catchUp: false }), { storage });
  Object.assign(window, { storage, list, chat: list.open("ticket") });
}

async function becomes(read, expected) {
  await until("the value", async () => isDeepStrictEqual(await read(), expected)).catch(async () =>
    assert.deepEqual(await read(), expected),
  );
}

it("there are recorded databases", () => assert.notDeepEqual(FIXTURES, []));

for (const fixture of FIXTURES) {
  describe(`the database in ${fixture}`, { skip: withoutBrowser }, () => {
    const recorded = JSON.parse(readFileSync(`${DATA}/${fixture}`, "utf8"));

    /** Starts a browser that has the database, and a node with the room that it refers to. */
    async function start(test) {
      const cluster = await Cluster.start(1);
      test.after(() => cluster.stop());
      const page = await Page.open();
      test.after(() => page.stop());
      await page.run(`(${createDatabase})(${JSON.stringify(recorded)})`);

      const [node] = cluster.nodes;
      const headers = { "content-type": "application/json" };
      const call = (method, path, body) => node.admin(`/v1/${path}`, { method, headers, body: JSON.stringify(body) });
      await call("PATCH", "rooms/ticket/members", { add: ["ann", "bob"] });
      await call("POST", "send", { from: "bob", to: { room: "ticket" }, id: "hello", body: "hello" });
      return {
        page,
        cluster,
        call,
        async open(laterMs) {
          await page.reload();
          await page.run(`(${openChat})("${node.url}", ${recorded.unixMs + laterMs})`);
        },
        shown: () => page.run(`chat.snapshot().messages.map(({ id, state }) => state ? id + " " + state : id)`),
        unsent: () => page.run(`storage.loadOutbox().then((all) => all.map(({ id }) => id))`),
        stored: async () => (await call("GET", "rooms/ticket/messages")).messages,
      };
    }

    it("is shown offline, and takes a new message", async (test) => {
      const { page, cluster, open, shown, unsent } = await start(test);
      await cluster.stop();
      await open(0);
      await becomes(shown, ["hello", "rejected failed", "z pending", "a pending"]);
      const rooms = "list.snapshot().rooms.map(({ data, unread, permissions }) => [data.title, unread, permissions])";
      await becomes(() => page.run(rooms), [["A parcel", 1, "rw"]]);
      const members = "chat.snapshot().members.map(({ user, permissions }) => user + ' ' + permissions)";
      assert.deepEqual(await page.run(members), ["ann rw", "bob rw"]);
      const { records } = recorded.stores.find(({ name }) => name === "outbox");
      assert.deepEqual(await page.run("storage.loadOutbox()"), records.map(({ value }) => value));

      await page.run(`chat.send("new", { id: "new" })`);
      await becomes(async () => (await unsent()).includes("new"), true);
      await open(60_000);
      await becomes(shown, ["hello", "rejected failed", "z pending", "a pending", "new pending"]);
      assert.deepEqual(page.errors, []);
    });

    it("has its messages, its reaction and its discard sent in order", async (test) => {
      const { call, open, stored } = await start(test);
      // Another tab had delivered the discarded message.
      await call("POST", "send", { from: "ann", to: { room: "ticket" }, id: "discarded", body: "oops" });
      await open(0);
      const content = ({ id, body, mentions, silent, reactions }) => JSON.stringify({ id, body, mentions, silent, reactions });
      await becomes(
        async () => (await stored()).map(content),
        [
          { id: "hello", body: "hello", reactions: { "👍": { count: 1, users: ["ann"] } } },
          { id: "discarded", body: null },
          { id: "z", body: { text: "Zoë is here" }, mentions: ["bob"] },
          { id: "a", body: "joined", silent: true },
        ].map(content),
      );
    });

    it("still has its messages after ten years, for the user to retry", async (test) => {
      const { page, open, shown, stored } = await start(test);
      await open(TEN_YEARS_MS);
      await becomes(shown, ["hello", "rejected failed", "z failed", "a failed"]);
      await page.run(`chat.retry("z")`);
      await becomes(async () => (await stored()).map(({ body }) => body), ["hello", { text: "Zoë is here" }]);
    });
  });
}
