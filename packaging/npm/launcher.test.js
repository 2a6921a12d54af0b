// Tests the launcher with a program that reports what it gets. `.ci/release program` tries it with the real one.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, cpSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, test } from "node:test";

const PLATFORM_PACKAGE = `ringpost-server-${process.platform}-${process.arch}`;
const REPORTER = `#!/usr/bin/env node
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) {
  process.on(signal, () => console.log(signal));
}
process.stdin.on("data", (code) => process.exit(Number(code)));
setTimeout(() => {}, 120_000);
console.log(JSON.stringify({ pid: process.pid, args: process.argv.slice(2) }));
`;
const deadline = { timeout: 30_000 };

let project, launcher, program, pids;

beforeEach(() => {
  project = mkdtempSync(join(tmpdir(), "ringpost launcher "));
  launcher = join(project, "node_modules/ringpost-server/launcher.js");
  program = join(project, "node_modules", PLATFORM_PACKAGE, "ringpost");
  pids = [];
  cpSync(import.meta.dirname, dirname(launcher), { recursive: true });
  mkdirSync(dirname(program));
  writeFileSync(program, REPORTER, { mode: 0o755 });
});

afterEach(() => {
  for (const pid of pids) {
    try {
      process.kill(pid, "SIGKILL");
    } catch (error) {
      assert.equal(error.code, "ESRCH");
    }
  }
  rmSync(project, { recursive: true });
});

/** Starts a command in a process group of its own, as a terminal does, and waits for the program. */
async function start(command = launcher, args = [], env = {}) {
  const child = spawn(command, args, { detached: true, env: { ...process.env, ...env } });
  pids.push(child.pid);
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  const nextLine = async () => (await lines.next()).value;
  const report = JSON.parse(await nextLine());
  pids.push(report.pid);
  // Shows that the launcher has passed on all earlier signals, and that no unread one has reached the program.
  async function assertNoOtherSignal() {
    for (const marker of ["SIGUSR2", "SIGHUP"]) {
      child.kill(marker);
      assert.equal(await nextLine(), marker);
    }
  }
  return { child, report, nextLine, assertNoOtherSignal };
}

async function failure(...nodeOptions) {
  const child = spawn(process.execPath, [...nodeOptions, launcher]);
  const [message, [code]] = await Promise.all([text(child.stderr), once(child, "exit")]);
  assert.equal(code, 1);
  return message;
}

test("the program gets the arguments and the input, and its exit code is the launcher's", deadline, async () => {
  const args = ["--help", "two words", "$HOME", ""];
  const { child, report } = await start(launcher, args);
  assert.deepEqual(report.args, args);
  child.stdin.write("7");
  assert.deepEqual(await once(child, "exit"), [7, null]);
});

test("a program that is killed gives 128 plus the number of the signal", deadline, async () => {
  const { child, report } = await start();
  process.kill(report.pid, "SIGKILL");
  assert.deepEqual(await once(child, "exit"), [137, null]);
});

for (const signal of ["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) {
  test(`${signal} reaches the program`, deadline, async () => {
    const { child, nextLine } = await start();
    child.kill(signal);
    assert.equal(await nextLine(), signal);
  });
}

test("Ctrl-C arrives once although npm repeats it, and a later one arrives too", deadline, async () => {
  // The test sets the launcher's clock, so that a slow machine changes nothing.
  const clock = join(project, "clock");
  const preload = join(project, "clock.cjs");
  writeFileSync(preload, `performance.now = () => Number(require("fs").readFileSync(${JSON.stringify(clock)}));`);
  const { child, nextLine, assertNoOtherSignal } = await start(process.execPath, ["--require", preload, launcher]);
  for (const { atMs, arrives } of [
    { atMs: 0, arrives: true },
    { atMs: 100, arrives: false },
    { atMs: 1000, arrives: true },
  ]) {
    writeFileSync(clock, String(atMs));
    process.kill(-child.pid, "SIGINT");
    if (arrives) assert.equal(await nextLine(), "SIGINT");
    await assertNoOtherSignal();
  }
});

test("SIGKILL for the launcher's process group ends the program", deadline, async () => {
  const { child, nextLine, assertNoOtherSignal } = await start();
  await assertNoOtherSignal();
  process.kill(-child.pid, "SIGKILL");
  // The output ends when no process has it open.
  assert.equal(await nextLine(), undefined);
});

test("the program gets SIGTERM when the shell of npx ends", deadline, async () => {
  const env = { npm_lifecycle_event: "npx", npm_lifecycle_script: "ringpost-server" };
  const { child, nextLine } = await start("/bin/sh", ["-c", '"$0"; true', launcher], env);
  child.kill("SIGTERM");
  assert.equal(await nextLine(), "SIGTERM");
});

test("on another platform the error says what to do", deadline, async () => {
  const windows = 'data:text/javascript,Object.defineProperty(process, "platform", { value: "win32" })';
  assert.match(await failure("--import", windows), /^ringpost-server: there is no program for win32-.*WSL/s);
});

test("without the optional dependency the error names it", deadline, async () => {
  rmSync(dirname(program), { recursive: true });
  assert.match(await failure(), new RegExp(`^ringpost-server: .*${PLATFORM_PACKAGE}@.*--include=optional`, "s"));
});

test("a program that cannot run gives one line with the reason", deadline, async () => {
  chmodSync(program, 0o644);
  assert.match(await failure(), /^ringpost-server: cannot run the program: .*EACCES\n$/);
});
