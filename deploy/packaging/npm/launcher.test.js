// Tests the launcher with a fake binary that reports its arguments and signals.
// `.ci/release program` tests it with the real binary.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

const PLATFORM_PACKAGE = `ringpost-server-${process.platform}-${process.arch}`;
const REPORTER = `#!/usr/bin/env node
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) {
  process.on(signal, () => console.log(signal));
}
process.stdin.on("data", (code) => process.exit(Number(code)));
setTimeout(() => {}, 120_000);
console.log(JSON.stringify({ pid: process.pid, args: process.argv.slice(2) }));
`;
/** Logs signals to the file given as its argument, because a closed terminal has no output. */
const RECORDER = `#!/usr/bin/env node
const record = (line) => require("fs").appendFileSync(process.argv[2], line + "\\n");
for (const signal of ["SIGTERM", "SIGHUP"]) process.on(signal, () => record(signal));
setTimeout(() => {}, 120_000);
record(process.pid + " " + process.ppid);
`;
const TERMINAL = join(import.meta.dirname, "../../../tests/kit/terminal.py");
/** Long enough for the launcher to poll several times. */
const QUIET_MS = 1000;
const deadline = { timeout: 30_000 };

let project, launcher, binary, pids;

beforeEach(() => {
  project = mkdtempSync(join(tmpdir(), "ringpost launcher "));
  launcher = join(project, "node_modules/ringpost-server/launcher.js");
  binary = join(project, "node_modules", PLATFORM_PACKAGE, "ringpost");
  pids = [];
  cpSync(import.meta.dirname, dirname(launcher), { recursive: true });
  mkdirSync(dirname(binary));
  writeFileSync(binary, REPORTER, { mode: 0o755 });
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

/** Starts a command in its own process group, like a terminal, and waits for the binary. */
async function start(command = launcher, args = [], env = {}) {
  const child = spawn(command, args, { detached: true, env: { ...process.env, ...env } });
  pids.push(child.pid);
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  const nextLine = async () => (await lines.next()).value;
  const report = JSON.parse(await nextLine());
  pids.push(report.pid);
  // Sends marker signals and expects them next, which proves that the launcher has forwarded all
  // earlier signals and that the binary received no extra ones.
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

test("forwards the arguments, stdin and exit code", deadline, async () => {
  const args = ["--help", "two words", "$HOME", "", "--", "node", "--", "--version"];
  const { child, report } = await start(launcher, args);
  assert.deepEqual(report.args, args);
  child.stdin.write("7");
  assert.deepEqual(await once(child, "exit"), [7, null]);
});

test("exits with 128 plus the signal number when the binary is killed", deadline, async () => {
  const { child, report } = await start();
  process.kill(report.pid, "SIGKILL");
  assert.deepEqual(await once(child, "exit"), [137, null]);
});

for (const signal of ["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) {
  test(`forwards ${signal}`, deadline, async () => {
    const { child, nextLine } = await start();
    child.kill(signal);
    assert.equal(await nextLine(), signal);
  });
}

test("drops npm's duplicate Ctrl-C but forwards a later one", deadline, async () => {
  // Control the launcher's clock, so that the result does not depend on the machine's speed.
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

test("SIGKILL to the launcher's process group kills the binary", deadline, async () => {
  const { child, nextLine, assertNoOtherSignal } = await start();
  await assertNoOtherSignal();
  process.kill(-child.pid, "SIGKILL");
  // The output reaches EOF only once every process holding it has exited.
  assert.equal(await nextLine(), undefined);
});

/** Runs a shell script in a new terminal. In the script, `"$@"` is the launcher's command line. */
async function startInTerminal(script, env = {}) {
  const log = join(project, "signals");
  writeFileSync(log, "");
  writeFileSync(binary, RECORDER);
  const terminal = spawn("python3", [TERMINAL, "sh", "-c", script, "sh", launcher, log], {
    stdio: ["pipe", "ignore", "inherit"],
    env: { ...process.env, ...env },
  });
  pids.push(terminal.pid);
  const lines = () => readFileSync(log, "utf8").split("\n").slice(0, -1);
  while (lines().length === 0) await sleep(20);
  const [binaryPid, launcherPid] = lines()[0].split(" ").map(Number);
  pids.push(binaryPid, launcherPid);
  return {
    close: () => terminal.stdin.end(),
    hangUp: () => process.kill(launcherPid, "SIGHUP"),
    async received(signal) {
      while (!lines().includes(signal)) await sleep(20);
    },
    async assertStops(count) {
      await sleep(QUIET_MS);
      assert.equal(lines().filter((line) => line === "SIGTERM").length, count);
    },
  };
}

const NPM_RUN = { npm_lifecycle_event: "chat", npm_lifecycle_script: "ringpost-server serve 2>&1 && true" };

test("SIGHUP only reloads, and closing the terminal sends one SIGTERM", deadline, async () => {
  const terminal = await startInTerminal('"$@"; true', NPM_RUN);
  terminal.hangUp();
  await terminal.received("SIGHUP");
  await terminal.assertStops(0);
  terminal.close();
  await terminal.received("SIGTERM");
  await terminal.assertStops(1);
});

test("the binary stops if SIGHUP arrives before the terminal is closed", deadline, async () => {
  // This shell survives the hangup, so the kernel sends no second signal.
  const terminal = await startInTerminal('trap : HUP; "$@" >/dev/null 2>&1; true');
  terminal.hangUp();
  await terminal.received("SIGHUP");
  terminal.close();
  await terminal.received("SIGTERM");
});

test("under nohup the binary outlives the terminal and npm", deadline, async () => {
  const terminal = await startInTerminal('nohup "$@" >/dev/null; true', NPM_RUN);
  terminal.close();
  await terminal.received("SIGHUP");
  await terminal.assertStops(0);
});

test("under nohup the binary survives if npm exits before SIGHUP arrives", deadline, async () => {
  // This shell survives the hangup, so the launcher only sees its grandparent exit.
  const terminal = await startInTerminal('trap : HUP; nohup "$@" >/dev/null; true', NPM_RUN);
  terminal.close();
  await terminal.assertStops(0);
});

for (const [name, env] of Object.entries({
  npx: { npm_lifecycle_event: "npx", npm_lifecycle_script: "ringpost-server" },
  "npm run": NPM_RUN,
  "npx with quotes": { npm_lifecycle_script: '"ringpost-server"' },
  "a longer script": { npm_lifecycle_script: "tsc && A='b c' exec ./node_modules/.bin/ringpost-server serve" },
})) {
  test(`sends SIGTERM when the shell of ${name} exits`, deadline, async () => {
    const { child, nextLine } = await start("/bin/sh", ["-c", '"$0"; true', launcher], env);
    child.kill("SIGTERM");
    assert.equal(await nextLine(), "SIGTERM");
  });
}

test("sends SIGTERM when npm is killed and its shell survives", deadline, async () => {
  const npm = `require("child_process").spawn("sh", ["-c", '"$0"', process.argv[1]], { stdio: "inherit" })`;
  const { child, nextLine } = await start(process.execPath, ["-e", npm, launcher], NPM_RUN);
  child.kill("SIGKILL");
  assert.equal(await nextLine(), "SIGTERM");
});

test("the binary outlives a script that starts it in the background", deadline, async () => {
  const env = { ...NPM_RUN, npm_lifecycle_script: "ringpost-server serve & sleep 1" };
  const terminal = await startInTerminal('setsid "$@" & wait', env);
  terminal.close();
  await terminal.assertStops(0);
});

for (const script of ["./start-ringpost.sh", "./ringpost-server.sh", "sh up.sh ringpost-server"]) {
  test(`the binary outlives \`${script}\`, which may have detached it`, deadline, async () => {
    const env = { npm_lifecycle_script: script };
    const { child, report, nextLine } = await start("/bin/sh", ["-c", '"$0"; true', launcher], env);
    child.kill("SIGKILL");
    await sleep(QUIET_MS);
    process.kill(report.pid, "SIGUSR2");
    assert.equal(await nextLine(), "SIGUSR2");
  });
}

test("suggests alternatives on an unsupported platform", deadline, async () => {
  const windows = 'data:text/javascript,Object.defineProperty(process, "platform", { value: "win32" })';
  assert.match(await failure("--import", windows), /^ringpost-server: no binary is available for win32-.*WSL/s);
});

test("names the missing optional dependency", deadline, async () => {
  rmSync(dirname(binary), { recursive: true });
  assert.match(await failure(), new RegExp(`^ringpost-server: .*${PLATFORM_PACKAGE}@.*--include=optional`, "s"));
});

test("prints a one-line error if the binary cannot run", deadline, async () => {
  chmodSync(binary, 0o644);
  assert.match(await failure(), /^ringpost-server: cannot run the binary: .*EACCES\n$/);
});
