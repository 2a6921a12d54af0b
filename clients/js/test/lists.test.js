// The live lists with real nodes, when the client ends, messages are gone, or a backup is restored.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, it } from "node:test";
import { isDeepStrictEqual, promisify } from "node:util";

import { conversations } from "../src/live/index.js";
import { listen } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { binary, withoutCluster } from "./support/platform.js";
import { until } from "./support/wait.js";

/** Starts nodes that end with the test, and returns the first. */
async function start(test, count, flags, tokenOf) {
  const cluster = await Cluster.start(count, flags, [], tokenOf);
  test.after(() => cluster.stop());
  return cluster.nodes[0];
}

async function directory(test) {
  const path = await mkdtemp(join(tmpdir(), "ringpost-"));
  test.after(() => rm(path, { recursive: true }));
  return path;
}

/** Connects a client as a page does, with its list and the chat of the room `team`. */
function open(test, options) {
  const client = listen({ catchUp: false, ...options });
  test.after(() => client.close());
  const list = conversations(client);
  return { client, list, chat: list.open("team") };
}

async function call(node, method, path, body) {
  const answer = await node.admin(path, { method, body: JSON.stringify(body), headers: { "content-type": "application/json" } });
  assert.equal(answer.error, undefined);
  return answer;
}

/** Makes the room `team`, in which ann has not read these messages of ben. */
async function fill(node, bodies) {
  await call(node, "PATCH", "/v1/rooms/team/members", { add: ["ann", "ben"] });
  for (const body of bodies) await call(node, "POST", "/v1/send", { from: "ben", to: { room: "team" }, id: body, body });
}

/** Waits until a function returns this value. */
async function becomes(actual, expected) {
  await until("the value", () => isDeepStrictEqual(actual(), expected)).catch(() => assert.deepEqual(actual(), expected));
}

const states = (...stores) => () => stores.map((store) => [store.snapshot().status, store.snapshot().error?.code]);
const both = (status, code) => [[status, code], [status, code]];
const content = (list, chat) => () => [list.snapshot().unread, chat.snapshot().status, chat.snapshot().messages.map(({ body }) => body)];

describe("the live lists", { skip: withoutCluster }, () => {
  it("fail with the reason of a refused login, also if they are made after it", async (test) => {
    const secret = join(await directory(test), "secret");
    await writeFile(secret, "s".repeat(64));
    const { url } = await start(test, 1, ["--jwt-secret-file", secret], () => "");
    const { client, list, chat } = open(test, { url, token: "not.a.token" });
    const told = [];
    for (const store of [list, chat]) store.subscribe(({ status }) => status === "failed" && told.push(store));
    await becomes(states(list, chat), both("failed", "unauthorized"));
    assert.deepEqual(told, [list, chat]);
    assert.deepEqual(states(conversations(client), list.open("other"))(), both("failed", "unauthorized"));
  });

  it("fail when the client is closed by a backend or by the program, and keep their content", async (test) => {
    const node = await start(test, 1);
    await fill(node, ["a"]);
    for (const code of ["closed", "disconnected"]) {
      const { client, list, chat } = open(test, { url: node.url, user: "ann" });
      const other = list.open("other");
      await becomes(() => [content(list, chat)(), other.snapshot().status], [[1, "live", ["a"]], "absent"]);
      await (code === "closed" ? client.close() : call(node, "DELETE", "/v1/users/ann/sessions"));
      await becomes(states(list, other), both("failed", code));
      assert.deepEqual(content(list, chat)(), [1, "failed", ["a"]]);
    }
  });

  it("say why they are still loading", async (test) => {
    const { list, chat } = open(test, { url: "ws://127.0.0.1:1", token: () => undefined });
    await becomes(states(list, chat), both("loading", "no_token"));
  });

  it("clear the count of a chat whose unread messages are all gone", async (test) => {
    const node = await start(test, 1, ["--conversation-age", "1s"]);
    await fill(node, ["a", "b", "c"]);
    await until("only the last is stored", async () => (await node.admin("/v1/rooms/team/messages")).messages.length === 1, 60_000);
    await call(node, "DELETE", "/v1/users/ben");
    const { list, chat } = open(test, { url: node.url, user: "ann" });
    await becomes(content(list, chat), [2, "live", []]);
    chat.markRead();
    await becomes(content(list, chat), [0, "live", []]);
    assert.equal((await node.admin("/v1/users/ann/rooms")).unread, 0);
  });

  it("fill when a backup is restored while they are open", async (test) => {
    const ringpost = (command, node, ...flags) => promisify(execFile)(binary, [command, "--node", `http://${node.adminAddress}`, ...flags]);
    const [old, file] = [await start(test, 1), join(await directory(test), "backup")];
    await fill(old, ["a", "b"]);
    await ringpost("backup", old, "--to", file);
    const savedAt = Date.now();
    await old.kill();
    const node = await start(test, 2);
    // Nodes take a membership for a new one if it has begun up to a second before the session.
    await until("the membership is old", () => Date.now() > savedAt + 1500);
    const { list, chat } = open(test, { url: node.url, user: "ann" });
    await becomes(content(list, chat), [0, "absent", []]);
    await ringpost("restore", node, "--from", file);
    await becomes(content(list, chat), [2, "live", ["a", "b"]]);
    await becomes(() => chat.snapshot().memberCount, 2);
  });
});
