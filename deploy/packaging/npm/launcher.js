#!/usr/bin/env node
// Runs the `ringpost` binary from this platform's package, forwards signals to it, and exits with
// its status.

import { spawn } from "node:child_process";
import { closeSync, fstatSync, openSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { constants } from "node:os";
import { isatty } from "node:tty";

/**
 * A second stop signal within this window is a duplicate: npm forwards the Ctrl-C that the terminal
 * has already delivered.
 */
const DUPLICATE_SIGNAL_MS = 500;
/** Editors send SIGHUP before they close the terminal, so keep checking it for this long. */
const HANGUP_WINDOW_MS = 3000;

function fail(message) {
  console.error(`ringpost-server: ${message}`);
  process.exit(1);
}

function findBinary() {
  const require = createRequire(import.meta.url);
  const platform = `${process.platform}-${process.arch}`;
  const name = `ringpost-server-${platform}`;
  const version = require("./package.json").optionalDependencies[name];
  if (!version) {
    fail(
      `no binary is available for ${platform}. Linux and macOS are supported, on x64 and arm64.\n` +
        "On Windows, use WSL. Elsewhere, build it in a clone: cargo install --locked --path .",
    );
  }
  try {
    return require.resolve(`${name}/ringpost`);
  } catch {
    fail(
      `the binary is in the optional dependency ${name}@${version}, which is not installed.\n` +
        "Remove node_modules and reinstall on this machine: npm install --include=optional",
    );
  }
}

function hasTerminal() {
  try {
    closeSync(openSync("/dev/tty"));
    return true;
  } catch {
    return false;
  }
}

/**
 * Detects nohup by its redirections, because Node resets the ignored SIGHUP that would identify it.
 * A socket indicates a task runner's pipe instead. On macOS, nohup does not redirect stdin.
 */
function isUnderNohup() {
  const redirected = process.platform === "darwin" ? [1, 2] : [0, 1, 2];
  return !redirected.some((fd) => isatty(fd) || fstatSync(fd).isSocket());
}

/** Returns the executable name in a simple shell command, skipping assignments and wrappers. */
function commandWord(command) {
  const prefix = /^(\w+=.*|exec|env|nohup|node|then|else|do|\{)$/;
  const words = command.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? [];
  return words.find((word) => !prefix.test(word))?.replace(/["']/g, "") ?? "";
}

/**
 * Returns whether npx or a package script is running the launcher in the foreground.
 *
 * Every descendant of a script inherits `npm_lifecycle_script`, even one that another process has
 * detached, so the script must invoke the launcher directly.
 */
function isAwaitedByNpm() {
  const script = process.env.npm_lifecycle_script ?? "";
  const commands = script.split(/[;&|()\n]/).map(commandWord);
  const runsLauncher = commands.some((word) => /(^|\.bin\/)ringpost-server$/.test(word));
  const background = /\bsetsid\b|(?<![&>|])&(?![&>])/;
  return runsLauncher && !background.test(script);
}

/**
 * Returns the parent's PID and, if the parent is a shell, the grandparent's. The result changes
 * when either of them exits.
 */
function ancestors() {
  try {
    const stat = readFileSync(`/proc/${process.ppid}/stat`, "utf8");
    return `${process.ppid} ${stat.match(/^\d+ \((?:a|ba|da|z)?sh\) \S (\d+)/)?.[1]}`;
  } catch {
    // macOS has no /proc, but its shell execs a simple command, so the parent is enough.
    return `${process.ppid}`;
  }
}

// Install the signal handlers before spawning, so that a signal cannot kill the launcher in
// between.
let stoppedAt;
function stop(signal) {
  if (stoppedAt !== undefined && performance.now() - stoppedAt < DUPLICATE_SIGNAL_MS) return;
  stoppedAt = performance.now();
  child.kill(signal);
}
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, stop);
for (const signal of ["SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) process.on(signal, () => child.kill(signal));

// The child has no controlling terminal (see below), so it cannot tell a hangup from a reload.
let hangupAt;
// npm forwards SIGTERM only to the script's shell, which exits without forwarding it, and SIGKILL
// is never forwarded. Poll for the exit of either ancestor instead.
let npmAncestors = isAwaitedByNpm() ? ancestors() : undefined;
// A hangup kills npm even under nohup, and the node must survive that.
const survivesHangup = hasTerminal() && isUnderNohup();
if (hasTerminal()) {
  process.on("SIGHUP", survivesHangup ? () => (npmAncestors = undefined) : () => (hangupAt = performance.now()));
}

function stopIfAbandoned(currentAncestors) {
  // The hangup can reach npm before it reaches the launcher.
  if (survivesHangup && !hasTerminal()) npmAncestors = undefined;
  const isHungUp = hangupAt !== undefined && performance.now() - hangupAt < HANGUP_WINDOW_MS && !hasTerminal();
  const isOrphaned = npmAncestors !== undefined && currentAncestors !== npmAncestors;
  if ((isHungUp || isOrphaned) && stoppedAt === undefined) stop("SIGTERM");
}
// Look at the ancestors first, but decide only after the handlers of any earlier signals have run.
setInterval(() => setImmediate(stopIfAbandoned, npmAncestors && ancestors()), 200).unref();

// A node drains on the first signal and exits immediately on the second. In the launcher's process
// group, it would receive each Ctrl-C twice, from the terminal and from the launcher, so it runs in
// its own group.
const child = spawn(findBinary(), process.argv.slice(2), { stdio: "inherit", detached: true });
child.on("error", (error) => fail(`cannot run the binary: ${error.message}`));

// SIGKILL cannot be forwarded. However, it closes this shell's stdin, and the shell then kills the
// child.
const guard = spawn("/bin/sh", ["-c", `read line; kill -KILL ${child.pid}`], {
  stdio: ["pipe", "ignore", "ignore"],
  detached: true,
});
// In an image without a shell, the child runs unguarded and exits with the container.
guard.on("error", () => {});

child.on("exit", (code, signal) => {
  guard.kill("SIGKILL");
  process.exitCode = code ?? 128 + constants.signals[signal];
});
