// Runs the commands in docs/guides/proxy.md with each of its three servers.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { symlinkSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { test } from "node:test";

import { WebSocket } from "ws";

import {
  agreement, browser, freePorts, handshake, keyOf, platform, PYTHON, read, ROOT, scratch,
  until, withoutJava, withoutPython,
} from "./harness.js";

const GUIDE = read("docs/guides/proxy.md");
const PORTS = [3001, 3002, 7001, 7002, 7101, 7102, 7201, 7202];

/** Returns the text of the blocks whose info string starts with `info`. */
function blocks(info) {
  const all = [...GUIDE.matchAll(/^```(.+)\n([^]*?)^```/gm)];
  return all.filter((block) => block[1].startsWith(info)).map((block) => block[2]);
}

/** Runs the guide's commands on free ports, and returns those ports by their documented numbers. */
async function followGuide(t, edit = (script) => script) {
  const cwd = scratch(t, "desk");
  symlinkSync(join(ROOT, "node_modules"), join(cwd, "node_modules"));
  writeFileSync(join(cwd, "desk.mjs"), blocks("js file=desk.mjs")[0]);
  writeFileSync(join(cwd, "desk.py"), blocks("python file=desk.py")[0]);
  const free = await freePorts(PORTS.length);
  const ports = Object.fromEntries(PORTS.map((port, index) => [port, free[index]]));
  const script = edit(blocks("sh").join(""))
    .replace(/\b\d{4}\b/g, (port) => ports[port] ?? port)
    .replace(/^ringpost /gm, `${resolve(platform.binary)} `);
  // The shell gets its own process group, which includes the background jobs.
  const shell = spawn("bash", ["-ec", `${script}\nwait`], { cwd, detached: true });
  let output = "";
  for (const stream of [shell.stdout, shell.stderr]) stream.on("data", (text) => (output += text));
  t.after(() => {
    if (t.passed === false) t.diagnostic(output);
    process.kill(-shell.pid, "SIGKILL");
  });
  await agreement([ports[7201], ports[7202]]);
  return ports;
}

/** Connects a user of each instance through the other instance's node, and lets them talk. */
async function talk(t, ports) {
  const connect = async (entry, owner) => {
    const name = await keyOf(ports[7201], `127.0.0.1-${ports[owner]}`, "Zoë +/% ");
    const url = `ws://127.0.0.1:${ports[entry]}/chat?user=${encodeURIComponent(name)}`;
    const [socket, received] = [new WebSocket(url), []];
    socket.on("message", (line) => received.push(String(line))).on("error", () => {});
    t.after(() => socket.terminate());
    await until(`${name} connects`, () => socket.readyState === WebSocket.OPEN);
    // The server may register the session after it has accepted the connection.
    socket.send(`${name}: ready`);
    await until(`${name} is registered`, () => received.pop() === `${name}: ready`);
    return { name, socket, received };
  };
  const [alice, bob] = [await connect(7001, 7102), await connect(7002, 7101)];
  const texts = Array.from({ length: 20 }, (_, number) => `héllo: ${number}`);
  for (const text of texts) alice.socket.send(`${bob.name}: ${text}`);
  alice.socket.send("*: news");
  alice.socket.send("nobody: hello");
  await until("all is delivered", () => alice.received.length >= 2 && bob.received.length >= 21);
  assert.deepEqual(bob.received, [...texts, "news"].map((text) => `${alice.name}: ${text}`));
  assert.deepEqual(alice.received, [`${alice.name}: news`, "Could not reach nobody"]);

  assert.ok((await fetch(`http://127.0.0.1:${ports[3001]}/healthz`)).ok);
  await rejectsStrangers(ports);
  await rejectsWrongKeys(ports);
}

/** Checks that `/deliver` needs the secret, even from a stranger who has got past the node. */
async function rejectsStrangers(ports) {
  const guesses = ["", "undefined", "null", "é", "0".repeat(64)];
  const attempts = [{}, ...guesses.map((guess) => ({ "Delivery-Secret": guess }))];
  for (const port of [ports[7001], ports[3001]]) {
    for (const headers of attempts) {
      const post = { method: "POST", headers, body: "*: forged" };
      const { status } = await fetch(`http://127.0.0.1:${port}/deliver`, post);
      assert.equal(status, 403, JSON.stringify(headers));
    }
  }
}

/** Checks that a session opens only if its user is the key. */
async function rejectsWrongKeys(ports) {
  const [node, app] = [ports[7001], ports[3001]];
  assert.equal(await handshake(node, "/chat?user=%EF%BF%BD"), 101);
  // Servers decode the first two as the user above, and the node finds no key in the others.
  for (const query of ["user=%FF", "user=%FE", "user=", "user", ""]) {
    assert.equal(await handshake(node, `/chat?${query}`, { "Ringpost-Key": "%EF%BF%BD" }), 403);
  }
  assert.equal(await handshake(app, "/chat?user=eve", { "Ringpost-Key": "%65ve" }), 101);
  assert.equal(await handshake(app, "/chat?user=undefined"), 403);
  for (const path of ["/chat", "/chat/", "/chat;a", "//chat", "/a/../chat", "/%63hat"]) {
    const status = await handshake(app, `${path}?user=eve`, { "Ringpost-Key": "bob" });
    assert.ok([403, 404].includes(status), `${path} got ${status}`);
  }
}

const replaceJava = (command) => (script) =>
  script.replace(/^javac .*\n/m, "").replaceAll("java Main", command);

test("the guide shows every line that differs between the two Java desks", () => {
  const [single, clustered] = ["single", "clustered"].map((version) =>
    read(`examples/proxy/desk/${version}/Desk.java`).replace(/^import .*/gm, "").split("\n"),
  );
  const shown = blocks("diff").join("").split("\n");
  const marked = (sign) => shown.filter((line) => line[0] === sign).map((line) => line.slice(1));
  const missingFrom = (other) => (line) => !other.includes(line);
  const added = clustered.filter(missingFrom(single));
  assert.deepEqual(marked("+").filter(missingFrom(single)), added);
  assert.deepEqual(marked("-"), single.filter(missingFrom(clustered)));
  assert.deepEqual(marked(" ").filter(missingFrom(clustered)), []);
});

test("the guide works in Java", { skip: platform.withoutBrowser || withoutJava() }, async (t) => {
  const ports = await followGuide(t);
  await talk(t, ports);

  const open = await browser(t);
  const alice = await open(`http://127.0.0.1:${ports[7001]}/?user=alice`);
  const dave = await open(`http://127.0.0.1:${ports[7002]}/?user=dave`);
  await dave.getByText("Connected as dave").waitFor();
  await alice.getByLabel("To").fill("dave");
  await alice.getByLabel("Message").fill("hello");
  await alice.getByRole("button").click();
  await dave.getByText("alice: hello").waitFor();
});

test("the guide works in Node", { skip: platform.withoutCluster }, async (t) => {
  await talk(t, await followGuide(t, replaceJava(`${process.execPath} desk.mjs`)));
});

const skip = platform.withoutCluster || withoutPython("aiohttp");
test("the guide works in Python", { skip }, async (t) => {
  await talk(t, await followGuide(t, replaceJava(`${PYTHON} desk.py`)));
});

const DESKS = {
  Java: { edit: (script) => script, skip: platform.withoutCluster || withoutJava() },
  Node: { edit: replaceJava(`${process.execPath} desk.mjs`), skip: platform.withoutCluster },
  Python: { edit: replaceJava(`${PYTHON} desk.py`), skip },
};
for (const [name, { edit, skip }] of Object.entries(DESKS)) {
  test(`without a secret, the ${name} desk accepts no deliveries`, { skip }, async (t) => {
    const unset = (script) => script.replace(/^export (DELIVERY_SECRET)=.*/m, "unset $1");
    await rejectsStrangers(await followGuide(t, (script) => unset(edit(script))));
  });
}
