// Tests what a reconnect costs a user with many conversations, against a real node.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { promisify } from "node:util";

import { conversations } from "../src/live/index.js";
import { listen, numbers } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { binary, WebSocket, withoutCluster } from "./support/platform.js";
import { START_MS, until, within } from "./support/wait.js";

const CHATS = { few: 30, many: 1500, busy: 1200 };
let cluster, directory;

async function call(method, path, body) {
  const request = { method, body: JSON.stringify(body), headers: { "content-type": "application/json" } };
  const response = await fetch(`http://${cluster.nodes[0].adminAddress}/v1/${path}`, request);
  assert.ok(response.ok, await response.text());
}

const note = (room, id) => ({ from: "bot", to: { room }, id, body: "news" });

/** Connects a client with a live list. `offline` runs a function while its connection is cut. */
async function device(test, user) {
  const link = { isUp: true, bytes: 0, lists: 0, types: [] };
  class Counting extends WebSocket {
    constructor(url, protocols) {
      super(link.isUp ? url : "ws://127.0.0.1:1/", protocols);
      link.socket = this;
      this.on("message", (data) => {
        link.bytes += data.length;
        if (JSON.parse(data).type === "rooms") link.lists += 1;
      });
    }

    send(text) {
      link.types.push(JSON.parse(text).type);
      super.send(text);
    }
  }
  const client = listen({ url: cluster.nodes[0].url, user, WebSocket: Counting, backoffMaxMs: 100 });
  const list = conversations(client);
  test.after(() => (list.close(), client.close()));
  const isLive = () => list.snapshot().status === "live";
  await until("the list is live", isLive, START_MS);
  // The client reads a list of its own, which is complete once a round trip causes no further page.
  const lists = () => link.types.filter((type) => type === "rooms").length;
  for (let expected; expected !== lists(); ) {
    await until("all lists have replies", () => link.lists === lists());
    expected = lists() + 1;
    await within("a reply", client.rooms({ only: ["none"] }));
  }
  async function offline(change) {
    link.isUp = false;
    link.socket.terminate();
    await until("the list is stale", () => !isLive());
    await change();
    Object.assign(link, { isUp: true, bytes: 0, types: [] });
    await until("the list is live", isLive, START_MS);
  }
  return { client, list, link, offline, received: () => client.recorded.messages.map(({ id }) => id) };
}

describe("a reconnect", { skip: withoutCluster }, () => {
  before(async () => {
    directory = mkdtempSync(join(tmpdir(), "ringpost-reconnect-"));
    cluster = await Cluster.start(1, ["--archive", "--data-dir", join(directory, "data"), "--message-rate=200", "--overload-delay=0s"]);
    const ts = Date.now() - 1e8;
    const chat = (user, number) => [
      { type: "member", room: `${user}-${number}`, user },
      { type: "message", room: `${user}-${number}`, from: "bot", id: "first", ts: ts + number, body: "Hello" },
    ];
    const lines = Object.entries(CHATS).flatMap(([user, count]) => numbers(count).flatMap((number) => chat(user, number)));
    writeFileSync(join(directory, "lines"), lines.map((line) => JSON.stringify(line)).join("\n"));
    await promisify(execFile)(binary, ["import", join(directory, "lines"), "--node", cluster.nodes[0].adminAddress]);
  });
  after(async () => {
    await cluster?.stop();
    rmSync(directory, { recursive: true, force: true });
  });

  it("downloads little more for fifty times the chats", async (test) => {
    const bytes = {};
    for (const user of ["few", "many"]) {
      const { list, link, offline, received } = await device(test, user);
      await offline(() => call("POST", "send", note(`${user}-0`, "missed")));
      await until("the message arrives", () => received().includes("missed"));
      assert.equal(list.snapshot().rooms[0].last.id, "missed");
      bytes[user] = link.bytes;
    }
    assert.ok(bytes.many <= 3 * bytes.few, JSON.stringify(bytes));
  });

  it("shows every kind of change to an old chat", async (test) => {
    const { list, offline } = await device(test, "many");
    await offline(async () => {
      await call("PATCH", "rooms/many-1/members", { add: ["bot"] });
      const bot = listen({ url: cluster.nodes[0].url, user: "bot", catchUp: false });
      test.after(() => bot.close());
      await bot.edit({ room: "many-1" }, "first", "Hallo");
      await call("PATCH", "rooms/many-2/data", { title: "Renamed" });
      await call("PATCH", "rooms/many-3/members", { remove: ["many"] });
      await call("PATCH", "rooms/many-4/members", { add: ["many"], permissions: "r" });
      await call("PATCH", "rooms/new/members", { add: ["many"] });
      const other = listen({ url: cluster.nodes[0].url, user: "many", catchUp: false });
      test.after(() => other.close());
      await other.read("many-5", (await other.history("room:many-5")).top);
      await other.prefs("many-6", { data: { pinned: true } });
    });
    const { list: fresh } = await device(test, "many");
    const shown = ({ room, unread, permissions, data, prefs, last }) => [room, unread, permissions, data, prefs, last?.body];
    assert.deepEqual(list.snapshot().rooms.map(shown), fresh.snapshot().rooms.map(shown));
    const room = (number) => list.snapshot().rooms.find(({ room }) => room === `many-${number}`);
    assert.deepEqual(
      [room(1).last.body, room(2).data.title, room(3), room(4).permissions, room(5).unread, room(6).prefs.data],
      ["Hallo", "Renamed", undefined, "r", 0, { pinned: true }],
    );
  });

  it("catches up on more rooms than the message rate allows, with one request for each", async (test) => {
    const { link, offline, received } = await device(test, "busy");
    const notes = numbers(CHATS.busy).map((number) => note(`busy-${number}`, `m${number}`));
    await offline(async () => {
      for (let at = 0; at < notes.length; at += 50) await call("POST", "send", notes.slice(at, at + 50));
    });
    await until("all messages arrive", () => received().length >= notes.length, START_MS);
    assert.deepEqual(received().sort(), notes.map(({ id }) => id).sort());
    assert.equal(link.types.filter((type) => type === "history").length, notes.length);
    const metrics = await (await fetch(`http://${cluster.nodes[0].adminAddress}/metrics`)).text();
    assert.match(metrics, /^ringpost_rate_limited_total\S* 0$/m);
  });
});
