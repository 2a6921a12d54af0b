// Tests the live lists with `ringpost/storage` in a browser, against a real node.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, it } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { indexedStorage } from "../src/storage.js";
import { Page } from "./support/browser.js";
import { Cluster } from "./support/cluster.js";
import { withoutBrowser } from "./support/platform.js";
import { Proxy } from "./support/proxy.js";
import { until } from "./support/wait.js";

/** An address that nothing listens on. */
const UNREACHABLE = "ws://127.0.0.1:1";

it("without IndexedDB, storage reports one error and stays empty", async () => {
  const errors = [];
  const storage = indexedStorage({ user: "ann", onError: (error) => errors.push(error) });
  storage.saveUnsent({ id: "m" });
  storage.onDropped(() => {})();
  assert.deepEqual([await storage.loadList(), await storage.loadOutbox(), errors.length], [undefined, [], 1]);
  await storage.clear();
});

describe("the storage in a browser", { skip: withoutBrowser }, () => {
  let cluster, node, page;

  before(async () => {
    cluster = await Cluster.start(1);
    [node] = cluster.nodes;
    page = await Page.open();
  });
  afterEach(() => assert.deepEqual(page.errors, []));
  after(async () => {
    await page?.stop();
    await cluster?.stop();
  });

  async function call(method, path, body) {
    const response = await node.admin(path, { method, body: JSON.stringify(body), headers: { "content-type": "application/json" } });
    assert.equal(response.error, undefined);
  }

  const stored = async (room) => (await node.admin(`/v1/rooms/${room}/messages`)).messages.map(({ from, body }) => `${from}: ${body}`);

  /** Creates a room with one message, named after its first member. */
  async function seedRoom(user, ...others) {
    await call("PATCH", `/v1/rooms/${user}/members`, { add: [user, ...others] });
    await call("PATCH", `/v1/rooms/${user}/data`, { title: "Ours" });
    await call("POST", "/v1/send", { from: "bot", to: { room: user }, id: "m", body: "hello" });
  }

  /**
   * Simulates a tab by creating a client, live lists and a storage instance in the global `name`.
   */
  function tab(name, url, user, connectsAs = user, browserTab = page) {
    return browserTab.run(`(async () => {
      const [{ connect }, { conversations }, { indexedStorage }] = await Promise.all(["index", "live/index", "storage"].map((path) => import("/src/" + path + ".js")));
      const [errors, options] = [[], { followRedirects: false, backoffMaxMs: 1000 }];
      const storage = indexedStorage({ user: "${user}", onError: ({ name }) => errors.push(name) });
      const list = conversations(connect({ url: "${url}", user: "${connectsAs}", catchUp: false, ...options }), { storage });
      window.${name} = { storage, errors, list, chat: list.open("${user}") };
    })()`);
  }

  async function becomes(expression, expected) {
    const read = typeof expression === "function" ? expression : () => page.run(expression);
    await until("the value", async () => isDeepStrictEqual(await read(), expected)).catch(async () => assert.deepEqual(await read(), expected));
  }

  const shows = (name, status, ...bodies) =>
    becomes(`(({ status, messages }) => [status, ...messages.map(({ body, state }) => state ? body + " " + state : body)])(${name}.chat.snapshot())`, [status, ...bodies]);
  /**
   * Returns an expression for a fresh storage instance, which sees only what has been persisted.
   */
  const freshStorage = (user) => `(await import("/src/storage.js")).indexedStorage({ user: "${user}" })`;
  const reads = (user, what, expected) => becomes(`(async () => ${freshStorage(user)}.${what})()`, expected);
  const hasUnsent = (user, count) => reads(user, "loadOutbox().then(({ length }) => length)", count);
  const hasChat = (user, expected = true) => reads(user, `loadChat("${user}").then(Boolean)`, expected);

  it("an offline reload shows the saved lists, and messages written then are sent once after the next reload", async () => {
    await seedRoom("ann");
    await tab("one", node.url, "ann");
    await shows("one", "live", "hello");
    await hasChat("ann");
    await reads("ann", "loadList().then(Boolean)", true);
    await page.reload();
    await tab("one", UNREACHABLE, "ann");
    await shows("one", "stale", "hello");
    await becomes(`[one.list.snapshot().unread, one.chat.snapshot().conversation?.data.title]`, [1, "Ours"]);
    await page.run(`one.chat.send("first", { id: "z" }), one.chat.send("second", { id: "a" })`);
    await hasUnsent("ann", 2);
    await page.reload();
    await Promise.all([tab("one", node.url, "ann"), tab("two", node.url, "ann")]);
    for (const name of ["one", "two"]) await shows(name, "live", "hello", "first", "second");
    await hasUnsent("ann", 0);
    assert.deepEqual(await stored("ann"), ["bot: hello", "ann: first", "ann: second"]);
  });

  it("tabs share pending messages, and a discard removes the message from all of them", async () => {
    for (const name of ["one", "two"]) await tab(name, UNREACHABLE, "ben");
    await page.run(`one.chat.send("of one", { id: "1" }), two.chat.send("of two", { id: "2" })`);
    await hasUnsent("ben", 2);
    await tab("three", UNREACHABLE, "ben");
    for (const name of ["one", "two", "three"]) await becomes(`${name}.chat.snapshot().messages.length`, 2);
    await page.run(`three.chat.discard("1")`);
    for (const name of ["one", "two"]) await shows(name, "loading", "of two pending");
  });

  /** Opens a real second tab that connects through a proxy, which is initially offline. */
  async function secondTab(test, user) {
    const [other, proxy] = [await page.openTab(), await Proxy.start()];
    proxy.target = +new URL(node.url).port;
    proxy.offline();
    test.after(() => Promise.all([other.close(), proxy.stop()]));
    await tab("one", proxy.url, user, user, other);
    return { other, proxy };
  }

  it("an open tab sends a closed tab's messages once and in order", async (test) => {
    await seedRoom("hal");
    await tab("one", node.url, "hal");
    await shows("one", "live", "hello");
    const { other } = await secondTab(test, "hal");
    await other.run(`for (const text of ["a", "b", "c"]) one.chat.send(text)`);
    await becomes("one.chat.snapshot().messages.length", 4);
    await other.close();
    await page.run(`void one.chat.send("d")`);
    await shows("one", "live", "hello", "a", "b", "c", "d");
    await hasUnsent("hal", 0);
    assert.deepEqual(await stored("hal"), ["bot: hello", "hal: a", "hal: b", "hal: c", "hal: d"]);
  });

  it("a message that one tab has in flight is not retried after another tab discards it", async (test) => {
    await seedRoom("ida");
    await tab("one", UNREACHABLE, "ida");
    const { other, proxy } = await secondTab(test, "ida");
    proxy.online();
    await other.until("it is live", `one.chat.snapshot().status === "live"`);
    proxy.silent(true);
    await other.run(`one.chat.send("oops", { id: "x" }), one.chat.send("kept")`);
    await page.until("it is mirrored", `one.chat.snapshot().messages.some(({ id }) => id === "x")`);
    await page.run(`one.chat.discard("x")`);
    await other.until("it is gone", `!one.chat.snapshot().messages.some(({ id }) => id === "x")`);
    proxy.cut();
    proxy.silent(false);
    await becomes(() => stored("ida"), ["bot: hello", "ida: kept"]);
  });

  it("an offline tab learns the outcome of its reaction from the tab that sends it", async (test) => {
    await seedRoom("jo");
    await tab("one", node.url, "jo");
    const { other } = await secondTab(test, "jo");
    const react = (id) =>
      other.run(`one.chat.react({ from: "bot", id: "${id}" }, "x").then(({ status }) => status, ({ code }) => code)`);
    assert.deepEqual(await Promise.all([react("m"), react("none")]), ["accepted", "not_found"]);
    await becomes("one.chat.snapshot().messages[0].reactions?.x.mine", true);
  });

  it("reactions and discards survive a reload, including a discard made after closing", async () => {
    await seedRoom("kim");
    await tab("one", UNREACHABLE, "kim");
    await page.run(`one.chat.react({ from: "bot", id: "m" }, "x"), one.chat.send("oops", { id: "x" })`);
    // A node has received the message, but its receipt was lost.
    await call("POST", "/v1/send", { from: "kim", to: { room: "kim" }, id: "x", body: "oops" });
    await page.run(`one.list.close(), one.chat.discard("x"), one.storage.loadOutbox()`);
    await page.reload();
    await tab("one", node.url, "kim");
    await shows("one", "live", "hello", "null deleted");
    await hasUnsent("kim", 0);
    assert.equal((await node.admin("/v1/rooms/kim/messages")).messages[0].reactions.x.count, 1);
  });

  it("sends messages saved by version 1 of the database", async () => {
    await seedRoom("lu");
    await page.run(`new Promise((resolve) => {
      const request = indexedDB.open(JSON.stringify(["ringpost", "lu"]), 1);
      const message = { state: "pending", from: "lu", id: "x", to: { room: "lu" }, body: "old", ts: Date.now() };
      request.onupgradeneeded = () => {
        request.result.createObjectStore("outbox").put(message, "x");
        request.result.createObjectStore("lists").createIndex("savedAt", "savedAt");
      };
      request.onsuccess = () => resolve(request.result.close());
    })`);
    await tab("one", node.url, "lu");
    await shows("one", "live", "hello", "old");
  });

  it("a logout with saves in flight leaves no database, and no tab sends what was pending", async (test) => {
    await seedRoom("max");
    await tab("one", UNREACHABLE, "max");
    const { other, proxy } = await secondTab(test, "max");
    await other.run(`one.chat.send("pending")`);
    await shows("one", "loading", "pending pending");
    await page.run(`(async () => {
      const fresh = ${freshStorage("max")};
      one.chat.send("being saved");
      one.storage.saveList([{ room: "max" }]);
      one.list.close();
      await fresh.clear();
      document.dispatchEvent(new Event("visibilitychange"));
    })()`);
    await other.until("its outbox is empty", "!one.chat.snapshot().messages.length");
    proxy.online();
    await other.run(`one.chat.send("later")`);
    await becomes(() => stored("max"), ["bot: hello", "max: later"]);
    await other.run(`document.dispatchEvent(new Event("visibilitychange")), one.storage.loadOutbox()`);
    const names = await page.run("indexedDB.databases().then((all) => all.map(({ name }) => name))");
    assert.deepEqual(names.filter((name) => name.includes("max")), []);
  });

  it("another user in the same browser neither sees nor sends the first user's messages", async () => {
    await seedRoom("cy", "di");
    await tab("one", UNREACHABLE, "cy");
    await page.run(`one.chat.send("private")`);
    await hasUnsent("cy", 1);
    await hasUnsent("di", 0);
    await page.reload();
    // The app still thinks that the user is cy, but the cookie or token belongs to di.
    await tab("one", node.url, "cy", "di");
    await shows("one", "live", "hello");
    await page.run(`one.chat.send("mine")`);
    await shows("one", "live", "hello", "mine");
    assert.deepEqual(await stored("cy"), ["bot: hello", "di: mine"]);
    await reads("cy", "loadOutbox().then((all) => all.map(({ body }) => body))", ["private"]);
  });

  it("a logout clears everything and stops other tabs from saving", async () => {
    for (const name of ["one", "two"]) await tab(name, UNREACHABLE, "ed");
    await page.run(`two.chat.send("before")`);
    await hasUnsent("ed", 1);
    await page.run("one.storage.clear()");
    await page.run(`two.chat.send("after"), two.storage.loadOutbox()`);
    await hasUnsent("ed", 0);
  });

  it("keeps the latest 50 messages of 20 chats and evicts rooms that have left the list", async () => {
    await page.run(`(async () => {
      const storage = ${freshStorage("flo")};
      const rooms = Array.from({ length: 25 }, (_, number) => ({ room: "r" + (10 + number) }));
      for (const { room } of rooms) storage.saveChat(room, { messages: Array.from({ length: 60 }, (_, body) => ({ body })), hasOlder: false });
      storage.saveList(rooms.slice(0, -1));
    })()`);
    await reads("flo", `loadChat("r33").then((chat) => chat && [chat.messages.length, chat.messages[0].body, chat.hasOlder])`, [50, 10, true]);
    const kept = await page.run(`(async () => {
      const storage = ${freshStorage("flo")};
      return Promise.all(["r13", "r14", "r34"].map(async (room) => !!(await storage.loadChat(room))));
    })()`);
    assert.deepEqual(kept, [false, true, false]);
  });

  describe("after the browser closes the database", () => {
    const hasBodies = (user, ...bodies) => reads(user, "loadOutbox().then((all) => all.map(({ body }) => body).sort())", bodies);

    /** Opens a tab with one saved message, and records the page's `connections` to IndexedDB. */
    async function offlineTab(user) {
      await page.reload();
      await page.run(`{
        const { open } = IDBFactory.prototype;
        Object.assign(window, { connections: [], isDown: false });
        IDBFactory.prototype.open = function (...options) {
          if (isDown) throw new DOMException("connection lost", "UnknownError");
          const request = open.apply(this, options);
          request.addEventListener("success", () => connections.push(request.result));
          return request;
        };
      }`);
      await tab("one", UNREACHABLE, user);
      await page.run(`one.chat.send("a")`);
      await hasBodies(user, "a");
    }
    const closeSilently = () => page.run("connections.forEach((database) => database.close())");

    it("cleared site data is replaced by the unsent messages, which are sent after a reload", async () => {
      await offlineTab("nat");
      await page.call("Storage.clearDataForOrigin", { origin: await page.run("origin"), storageTypes: "indexeddb" });
      await hasBodies("nat", "a");
      await page.run(`one.chat.send("b")`);
      await hasBodies("nat", "a", "b");
      assert.deepEqual(await page.run("one.errors"), []);
      await page.reload();
      await seedRoom("nat");
      await tab("one", node.url, "nat");
      await shows("one", "live", "hello", "a", "b");
    });

    it("saves, drops and loads reopen it, even without a close event", async () => {
      await offlineTab("ola");
      await closeSilently();
      await page.run(`one.chat.send("b", { id: "b" })`);
      await hasBodies("ola", "a", "b");
      await closeSilently();
      await page.run(`one.storage.dropUnsent("b")`);
      await hasBodies("ola", "a");
      await closeSilently();
      assert.equal(await page.run("one.storage.loadOutbox().then(({ length }) => length)"), 1);
      await closeSilently();
      await page.run(`one.storage.saveList([{ room: "ola" }])`);
      await reads("ola", "loadList()", [{ room: "ola" }]);
      assert.deepEqual(await page.run("one.errors"), []);
    });

    it("a database that vanished without a close event is refilled by the next write", async () => {
      await offlineTab("pia");
      await closeSilently();
      await page.run(`new Promise((resolve) => (indexedDB.deleteDatabase('["ringpost","pia"]').onsuccess = resolve)).then(() => {})`);
      await page.run(`one.chat.send("b"), one.storage.loadOutbox()`);
      await hasBodies("pia", "a", "b");
    });

    it("an aborted save is retried, unless its message was dropped in the meantime", async () => {
      await offlineTab("quy");
      await page.run(`(async () => {
        const { put } = IDBObjectStore.prototype;
        IDBObjectStore.prototype.put = function (record, id) {
          const request = put.call(this, record, id);
          this.transaction.abort();
          if (id === "c") one.storage.dropUnsent(id), (IDBObjectStore.prototype.put = put);
          return request;
        };
        one.chat.send("b"), one.chat.send("c", { id: "c" });
      })()`);
      await hasBodies("quy", "a", "b");
      await page.run("one.storage.loadOutbox()");
      await hasBodies("quy", "a", "b");
    });

    it("messages written while it cannot be reopened are reported, and saved once it can", async () => {
      await offlineTab("ray");
      await closeSilently();
      await page.run(`isDown = true, one.chat.send("b")`);
      await becomes("one.errors", ["UnknownError"]);
      await page.run(`isDown = false, one.chat.send("c")`);
      await hasBodies("ray", "a", "b", "c");
    });

    it("a logout is still final", async () => {
      await offlineTab("sam");
      await closeSilently();
      await page.run(`(async () => ${freshStorage("sam")}.clear())()`);
      await shows("one", "loading");
      await page.run(`one.chat.send("b"), one.storage.loadOutbox()`);
      await hasBodies("sam");
    });

    it("a tab lets a newer version upgrade the database, and reports that it cannot save", async () => {
      await offlineTab("tia");
      await page.run(`new Promise((resolve) => (indexedDB.open('["ringpost","tia"]', 99).onsuccess = resolve)).then(() => {})`);
      await page.run(`one.chat.send("b")`);
      await becomes("one.errors", ["VersionError"]);
    });
  });

  it("on a full disk, lists are evicted to save a message, and a message that does not fit is still sent", async () => {
    await seedRoom("gus");
    await tab("one", node.url, "gus");
    await hasChat("gus");
    await page.run(`{
      const { put } = IDBObjectStore.prototype;
      window.failuresLeft = 1;
      IDBObjectStore.prototype.put = function (...record) {
        if (this.name === "outbox" && window.failuresLeft-- > 0) throw new DOMException("full", "QuotaExceededError");
        return put.apply(this, record);
      };
    }`);
    await page.run("one.list.close()");
    await tab("two", UNREACHABLE, "gus");
    await page.run(`two.chat.send("fits")`);
    await hasUnsent("gus", 1);
    await hasChat("gus", false);
    await page.run("failuresLeft = Infinity");
    await tab("three", node.url, "gus");
    await shows("three", "live", "hello", "fits");
    await page.run(`three.chat.send("does not")`);
    await shows("three", "live", "hello", "fits", "does not");
    assert.deepEqual(await page.run("two.errors"), []);
    await page.run(`two.chat.send("nor this")`);
    await becomes("two.errors", ["QuotaExceededError"]);
  });
});
