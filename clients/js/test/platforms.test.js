// Tests the client against the quirks of Jest, React Native and Node.js.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdir, mkdtemp, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { runInNewContext } from "node:vm";
import esbuild from "esbuild";

import { hostOf, nodeUrl, resolve, withQuery } from "../src/urls.js";
import { byteLength } from "../src/wire.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { START_MS, until, within } from "./support/wait.js";

const ROOT = fileURLToPath(new URL("..", import.meta.url));
const run = (cwd, command, ...flags) => promisify(execFile)(command, flags, { cwd, timeout: 2 * START_MS });

const jestTest = (url) => `
  const { connect, RingpostError } = require("ringpost");
  const { conversations } = require("ringpost/live");

  test("the entry points load", () => {
    expect(require("ringpost/storage").indexedStorage).toBeDefined();
    expect(require("ringpost/react").useConversations).toBeDefined();
    expect(require("ringpost/backend").RingpostError).toBe(RingpostError);
  });

  test("the client sends and lists", async () => {
    const client = connect({ url: "${url}", user: "ann" });
    const list = conversations(client);
    expect((await client.send({ user: "ben" }, "hé")).status).toBe("accepted");
    await new Promise((resolve) => list.subscribe(({ status }) => status === "live" && resolve()));
    await client.close();
  }, ${START_MS});
`;

/**
 * Loads the client in a realm with minimal globals. In particular, there is no `URL`, `crypto` or
 * `TextEncoder`.
 */
async function loadBare(prelude = "") {
  const contents = 'export * from "./index.js"; export * from "./live/index.js"; export * from "./wire.js";';
  const stdin = { contents, resolveDir: join(ROOT, "src") };
  const { outputFiles } = await esbuild.build({ stdin, bundle: true, globalName: "ringpost", write: false });
  const globals = { WebSocket, fetch, AbortController, performance, setTimeout, clearTimeout, queueMicrotask };
  return runInNewContext(`${prelude}; ${outputFiles[0].text}; ringpost`, globals);
}

describe("with real nodes", { skip: withoutCluster }, () => {
  let cluster;
  // Allow jsdom's default origin.
  before(async () => (cluster = await Cluster.start(2, ["--allowed-origins", "http://localhost"])));
  after(() => cluster?.stop());

  it("the packed client works under Jest's default configuration", async (test) => {
    const project = await mkdtemp(join(tmpdir(), "ringpost-"));
    test.after(() => rm(project, { recursive: true }));
    const installed = join(project, "node_modules/ringpost");
    await mkdir(installed, { recursive: true });
    const { stdout } = await run(project, "npm", "pack", "--silent", ROOT);
    await run(project, "tar", "xf", stdout.trim(), "-C", installed, "--strip-components=1");
    for (const name of ["react", "jest-environment-jsdom"]) {
      await symlink(join(ROOT, "node_modules", name), join(project, "node_modules", name));
    }
    await writeFile(join(project, "package.json"), "{}");
    await writeFile(join(project, "client.test.js"), jestTest(cluster.nodes[0].url));
    for (const environment of ["node", "jsdom"]) {
      await run(project, process.execPath, join(ROOT, "node_modules/jest/bin/jest.js"), `--env=${environment}`);
    }
  });

  it("the client follows a redirect and chats using only React Native's globals", async (test) => {
    const { connect, conversations } = await loadBare();
    const [entry, owner] = cluster.nodes;
    const user = await cluster.userOf(owner, "zoë & co+");
    await entry.admin(`/v1/rooms/team/members/${encodeURIComponent(user)}`, { method: "PUT" });
    const client = connect({ url: entry.url, user });
    test.after(() => client.close());
    const chat = conversations(client).open("team");
    await within("a welcome", client.ready);
    assert.deepEqual([client.node, client.user], [owner.id, user]);
    for (const body of ["one", "two"]) chat.send(body);
    await until("both are stored", () => chat.snapshot().messages.filter(({ offset }) => offset).length === 2);
  });
});

it("IDs are unique without crypto, even if the clock and Math.random are constant", async () => {
  const { newId } = await loadBare("Math.random = () => 0.999; Date.now = () => 4e12");
  const ids = new Set(Array.from({ length: 10_000 }, newId));
  assert.equal(ids.size, 10_000);
  assert.ok([...ids].every((id) => id.length <= 64));
});

it("byteLength measures UTF-8", () => {
  for (const text of ["", "a\x7f\x80é\u07ff\u0800한\uffff😀", "\ud83d", "\ude00\ud83dx"]) {
    assert.equal(byteLength(text), Buffer.byteLength(text), text);
  }
});

it("URLs are normalized, resolved and extended", (test) => {
  for (const [given, url] of [
    ["n1:1", "ws://n1:1/ws"],
    ["HTTPS://Chat.Example:443/Base/?a=b#top", "wss://chat.example/Base/ws?a=b"],
    ["http://[::1]:7001/ws/", "ws://[::1]:7001/ws"],
    ["ws://ann:pw@n1?a", "ws://ann:pw@n1/ws?a"],
    [new URL("https://n1/ws"), "wss://n1/ws"],
  ]) {
    assert.equal(nodeUrl(given), url);
    assert.equal(hostOf(url), new URL(url).host);
  }
  assert.throws(() => nodeUrl("/"), { code: "bad_url" });
  globalThis.location = { href: "https://app:8443/page?x#y" };
  test.after(() => delete globalThis.location);
  assert.deepEqual(["/", "/chat", "//n1"].map(nodeUrl), ["wss://app:8443/ws", "wss://app:8443/chat/ws", "wss://n1/ws"]);
  assert.equal(resolve("//n2/ws?hop=1", "wss://n1/ws?a"), "wss://n2/ws?hop=1");
  assert.equal(resolve("/n2/ws#x", "ws://n1:1/ws?a"), "ws://n1:1/n2/ws");
  const parameters = { user: "a&b+\ud800😀", epoch: undefined, offset: 0 };
  assert.equal(withQuery("ws://n1/ws?epoch=e&t=a?b&offset=1", parameters), "ws://n1/ws?t=a?b&user=a%26b%2B%EF%BF%BD%F0%9F%98%80&offset=0");
});

it("Node.js prints no warning for a timer that is already due", async () => {
  const program = `
    import { connect } from "./src/index.js";
    import { conversations } from "./src/live/index.js";
    class WebSocket { close() {} }
    conversations(connect({ url: "ws://127.0.0.1:1", user: "ann", WebSocket })).open("a");
    setImmediate(() => process.exit());
  `;
  const { stderr } = await run(ROOT, process.execPath, "--input-type=module", "--eval", program);
  assert.equal(stderr, "");
});
