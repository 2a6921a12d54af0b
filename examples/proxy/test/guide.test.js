// Runs the listings and commands in docs/guides/proxy.md, with free ports for the documented ones.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { delimiter, dirname, join, resolve } from "node:path";
import { test } from "node:test";

import { WebSocket } from "ws";

import {
  agreement, browser, freePorts, handshake, keyOf, platform, read, ROOT, scratch, START_MS, until,
  withoutCurl, withoutJava,
} from "./harness.js";

const GUIDE = read("docs/guides/proxy.md");
const PORTS = [3001, 7001, 7002, 7101, 7102, 7201, 7202];
const skip = platform.withoutCluster || withoutCurl();

/** Returns the level-2 section of `page` whose heading starts with `heading`. */
const section = (page, heading) => page.split("\n## ").find((text) => text.startsWith(heading));

/** Returns the text of the blocks that have this info string. */
function blocks(text, info) {
  const all = [...text.matchAll(/^```(.+)\n([^]*?)^```/gm)];
  return all.filter((block) => block[1] === info).map((block) => block[2]);
}

/** Returns each `command` in the console blocks, with its documented `output`. */
function steps(text) {
  const lines = blocks(text, "console").join("").replaceAll("\\\n", "");
  const all = [...lines.matchAll(/^\$ (.*)\n((?:[^$].*\n)*)/gm)];
  return all.map(([, command, output]) => ({ command, output }));
}

const START = steps(section(GUIDE, "1."));
const [EXPORT_SECRET, START_DESK] = steps(section(GUIDE, "3.")).map((step) => step.command);

/**
 * Opens a shell in a directory with the guide's listings. Returns that directory, the ports by their
 * documented numbers, and a function that runs a command and returns its output.
 */
async function openShell(t) {
  // Hooks run in order, and the apps save to the directory as they stop.
  t.after(async () => {
    shell.stdin.end();
    await closed;
    if (t.passed === false) t.diagnostic(log);
  });
  const free = await freePorts(PORTS.length);
  const ports = Object.fromEntries(PORTS.map((port, index) => [port, free[index]]));
  const cwd = scratch(t, "desk");
  symlinkSync(join(ROOT, "node_modules"), join(cwd, "node_modules"));
  symlinkSync(resolve(platform.binary), join(cwd, "ringpost"));
  for (const name of ["rooms.mjs", "desk.mjs"]) {
    writeFileSync(join(cwd, name), blocks(GUIDE, `js file=${name}`)[0]);
  }
  const env = {
    ...process.env,
    PATH: [cwd, dirname(process.execPath), process.env.PATH].join(delimiter),
    // These stand in for the default addresses.
    RINGPOST_LISTEN: `127.0.0.1:${ports[7001]}`,
    RINGPOST_PEER_LISTEN: `127.0.0.1:${ports[7101]}`,
    RINGPOST_ADMIN_LISTEN: `127.0.0.1:${ports[7201]}`,
  };
  const shell = spawn("bash", { cwd, env });
  const closed = once(shell, "close");
  let log = "";
  for (const stream of [shell.stdout, shell.stderr]) stream.on("data", (text) => (log += text));
  shell.stdin.write("trap 'kill $(jobs -p); wait' EXIT\n");

  let count = 0;
  async function run(command) {
    const [from, name] = [log.length, `step ${++count}`];
    shell.stdin.write(`${command.replace(/\b\d{4}\b/g, (port) => ports[port] ?? port)}\n`);
    shell.stdin.write(`echo "${name} exited with $?"\n`);
    const exit = () => log.match(`${name} exited with (\\d+)\n`);
    const [, status] = await until(command, exit, START_MS);
    assert.equal(status, "0", command);
    return log.slice(from);
  }
  return { cwd, ports, run };
}

/** The commands that set up and start the guide's desk, and the Java version that it links to. */
const DESKS = {
  Node: { setup: EXPORT_SECRET, start: START_DESK, skip },
  Java: {
    setup: blocks(read("examples/proxy/README.md"), "sh").find((text) => text.includes("javac")),
    start: START_DESK.replace("node desk.mjs", "java Main"),
    skip: skip || withoutJava(),
  },
};

/** Starts a desk twice: as step 3 shows, and with the addresses of step 1's second node. */
async function startDesks(t, { setup, start }) {
  const { ports, run } = await openShell(t);
  const second = START.find((step) => step.command.includes("--seeds")).command;
  await run(setup);
  // A known port lets the tests bypass the node.
  await run(`RINGPOST_UPSTREAM=127.0.0.1:3001 ${start}`);
  await agreement([ports[7201]]);
  await run(start.replace(" -- ", ` ${second.match(/--seeds .* -- /)[0]}`));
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

test("a room keeps its count when its instance stops", { skip }, async (t) => {
  const { cwd, ports, run } = await openShell(t);
  const admins = [];
  const isReady = (port) => fetch(`http://127.0.0.1:${port}/readyz`).then(({ ok }) => ok, () => false);
  for (const { command, output } of START) {
    const printed = await run(command);
    assert.ok(printed.includes(output), `${command} printed ${printed}`);
    if (command.endsWith("&")) {
      admins.push(ports[7201 + admins.length]);
      await agreement(admins);
    }
    // Otherwise, the next request might still reach the first instance.
    if (command === "kill %1") await until("it is stopping", async () => !(await isReady(admins[0])));
  }
  assert.equal(readFileSync(join(cwd, "lobby.txt"), "utf8"), "3");
});

test("the README's example is the start of the guide's", () => {
  const readme = section(read("README.md"), "Put your own server");
  assert.deepEqual(blocks(readme, "js file=rooms.mjs"), blocks(GUIDE, "js file=rooms.mjs"));
  assert.deepEqual(steps(readme), START.slice(0, 6));
});

for (const [name, desk] of Object.entries(DESKS)) {
  const options = { skip: desk.skip };

  test(`the ${name} desk delivers between instances, and checks its callers`, options, async (t) => {
    const ports = await startDesks(t, desk);
    await talk(t, ports);
    await rejectsStrangers(ports);
    await rejectsWrongKeys(ports);
  });

  test(`without a secret, the ${name} desk accepts no deliveries`, options, async (t) => {
    const setup = desk.setup.replace(/^export (DELIVERY_SECRET)=.*/m, "unset $1");
    await rejectsStrangers(await startDesks(t, { ...desk, setup }));
  });
}

test("the Java desk's page works", { skip: platform.withoutBrowser || DESKS.Java.skip }, async (t) => {
  const open = await browser(t);
  const ports = await startDesks(t, DESKS.Java);
  const alice = await open(`http://127.0.0.1:${ports[7001]}/?user=alice`);
  const dave = await open(`http://127.0.0.1:${ports[7002]}/?user=dave`);
  await dave.getByText("Connected as dave").waitFor();
  await alice.getByLabel("To").fill("dave");
  await alice.getByLabel("Message").fill("hello");
  await alice.getByRole("button").click();
  await dave.getByText("alice: hello").waitFor();
});
