// Usage: node record-browser.mjs SOURCE FILE
//
// Has the JavaScript library in the SOURCE tree fill its IndexedDB database in Chromium, and dumps
// that database to FILE. `record` runs this.

import { writeFile } from "node:fs/promises";

const [source, file] = process.argv.slice(2);
const { Page } = await import(`${source}/clients/js/test/support/browser.js`);
const { Cluster } = await import(`${source}/clients/js/test/support/cluster.js`);

/** Runs in the page, and opens Ann's chat. */
async function openChat(/** @type {string} */ url) {
  const modules = ["index", "live/index", "storage"].map((path) => import(`/src/${path}.js`));
  const [{ connect }, { conversations }, { indexedStorage }] = await Promise.all(modules);
  const storage = indexedStorage({ user: "ann" });
  const list = conversations(connect({ url, user: "ann", catchUp: false }), { storage });
  Object.assign(window, { storage, chat: list.open("ticket") });
}

/** Runs in the page, and returns the schema and the records of its only database. */
async function dump() {
  const result = (/** @type {IDBRequest} */ request) =>
    new Promise((resolve) => (request.onsuccess = () => resolve(request.result)));
  const [{ name, version }] = await indexedDB.databases();
  const database = await result(indexedDB.open(name));
  const stores = [...database.objectStoreNames].map(async (name) => {
    const store = database.transaction(name).objectStore(name);
    const indexes = [...store.indexNames].map((name) => ({ name, keyPath: store.index(name).keyPath }));
    const [keys, values] = await Promise.all([store.getAllKeys(), store.getAll()].map(result));
    return { name, indexes, records: keys.map((key, index) => ({ key, value: values[index] })) };
  });
  return { unixMs: Date.now(), name, version, stores: await Promise.all(stores) };
}

await using cleanup = new AsyncDisposableStack();
const cluster = cleanup.adopt(await Cluster.start(1), (it) => it.stop());
const page = cleanup.adopt(await Page.open(), (it) => it.stop());
const [node] = cluster.nodes;
const headers = { "content-type": "application/json" };
for (const [method, path, body] of [
  ["PATCH", "rooms/ticket/members", { add: ["ann", "bob"] }],
  ["PATCH", "rooms/ticket/data", { title: "A parcel" }],
  ["POST", "send", { from: "bob", to: { room: "ticket" }, id: "hello", body: "hello" }],
]) {
  await node.admin(`/v1/${path}`, { method, headers, body: JSON.stringify(body) });
}

// Online, the lists are cached, and the node rejects a message.
await page.run(`(${openChat})("${node.url}")`);
await page.until("the chat is live", `chat.snapshot().status === "live"`);
await page.run(`chat.send("rejected", { id: "rejected", mentions: [""] })`);
await page.until("the message fails", `storage.loadOutbox().then(([it]) => it?.state === "failed")`);
const fresh = `import("/src/storage.js").then((it) => it.indexedStorage({ user: "ann" }))`;
await page.until("the lists are saved", `${fresh}.then(async (it) => (await it.loadList()) && it.loadChat("ticket"))`);

// Offline, each kind of operation stays in the outbox.
await page.reload();
await cluster.stop();
await page.run(`(${openChat})("${node.url}")`);
await page.until("the chat is restored", `chat.snapshot().messages.length === 2`);
await page.run(`
  chat.send({ text: "Zoë is here" }, { id: "z", mentions: ["bob"] });
  chat.send("joined", { id: "a", silent: true });
  chat.discard(chat.send("oops", { id: "discarded" }));
  void chat.react({ from: "bob", id: "hello" }, "👍", true)`);
await page.until("the outbox is saved", `storage.loadOutbox().then((it) => it.length === 5)`);
await writeFile(file, `${JSON.stringify(await page.run(`(${dump})()`), null, 1)}\n`);
