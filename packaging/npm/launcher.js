#!/usr/bin/env node
// Runs the program from the package for this platform, passes signals on to it, and ends as it ends.

import { spawn } from "node:child_process";
import { closeSync, fstatSync, openSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { constants } from "node:os";
import { isatty } from "node:tty";

/** A second signal to stop within this time is a copy: npm repeats the Ctrl-C that the terminal has sent us. */
const REPEAT_MS = 500;
/** Editors send SIGHUP before they close the terminal, so we keep checking it for this long. */
const HANGUP_MS = 3000;

function fail(message) {
  console.error(`ringpost-server: ${message}`);
  process.exit(1);
}

function findProgram() {
  const require = createRequire(import.meta.url);
  const platform = `${process.platform}-${process.arch}`;
  const name = `ringpost-server-${platform}`;
  const version = require("./package.json").optionalDependencies[name];
  if (!version) {
    fail(
      `there is no program for ${platform}, only for Linux and macOS on x64 and arm64.\n` +
        "On Windows, use WSL. Elsewhere, build it with Rust: cargo install --locked ringpost",
    );
  }
  try {
    return require.resolve(`${name}/ringpost`);
  } catch {
    fail(
      `the program is in the optional dependency ${name}@${version}, which is not installed.\n` +
        "Remove node_modules, and run this on this machine: npm install --include=optional",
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
 * Node resets the ignored SIGHUP that identifies nohup, so this looks for its redirections instead.
 * A socket is the pipe of a task runner. On macOS, nohup leaves stdin alone.
 */
function isUnderNohup() {
  const redirected = process.platform === "darwin" ? [1, 2] : [0, 1, 2];
  return !redirected.some((fd) => isatty(fd) || fstatSync(fd).isSocket());
}

/** Returns the word that names the program of a simple shell command. */
function commandWord(command) {
  const prefix = /^(\w+=.*|exec|env|nohup|node|then|else|do|\{)$/;
  const words = command.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? [];
  return words.find((word) => !prefix.test(word))?.replace(/["']/g, "") ?? "";
}

/**
 * Whether npx or a package script runs us, and waits for us. All descendants of a script inherit
 * its text, including those that another program has detached, so the script must name us itself.
 */
function isAwaitedByNpm() {
  const script = process.env.npm_lifecycle_script ?? "";
  const commands = script.split(/[;&|()\n]/).map(commandWord);
  const namesUs = commands.some((word) => /(^|\.bin\/)ringpost-server$/.test(word));
  const background = /\bsetsid\b|(?<![&>|])&(?![&>])/;
  return namesUs && !background.test(script);
}

/** Returns the IDs of our parent and, if that is a shell, of its parent. They change when one exits. */
function ancestors() {
  try {
    const stat = readFileSync(`/proc/${process.ppid}/stat`, "utf8");
    return `${process.ppid} ${stat.match(/^\d+ \((?:a|ba|da|z)?sh\) \S (\d+)/)?.[1]}`;
  } catch {
    // macOS has no /proc, but its shell replaces itself with a simple command.
    return `${process.ppid}`;
  }
}

// The listeners come first, so that no signal ends the launcher while it starts the program.
let stoppedAt;
function stop(signal) {
  if (stoppedAt !== undefined && performance.now() - stoppedAt < REPEAT_MS) return;
  stoppedAt = performance.now();
  program.kill(signal);
}
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, stop);
for (const signal of ["SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) process.on(signal, () => program.kill(signal));

// The program has no terminal of its own (see below), so it cannot tell a hangup from a reload.
let hangupAt;
// npm passes SIGTERM only to the script's shell, which exits without telling us. SIGKILL reaches neither.
let npm = isAwaitedByNpm() ? ancestors() : undefined;
if (hasTerminal()) {
  // A hangup kills npm even under nohup, and the node must survive that.
  process.on("SIGHUP", isUnderNohup() ? () => (npm = undefined) : () => (hangupAt = performance.now()));
}

function stopIfAbandoned() {
  const isHungUp = hangupAt !== undefined && performance.now() - hangupAt < HANGUP_MS && !hasTerminal();
  const isOrphaned = npm !== undefined && ancestors() !== npm;
  if ((isHungUp || isOrphaned) && stoppedAt === undefined) stop("SIGTERM");
}
// Timers run before pending signals, and immediates after them.
setInterval(() => setImmediate(stopIfAbandoned), 200).unref();

// A node drains at the first signal, and exits at once at the second. In our process group it would get each Ctrl-C
// twice, from the terminal and from us. So it has a group of its own.
const program = spawn(findProgram(), process.argv.slice(2), { stdio: "inherit", detached: true });
program.on("error", (error) => fail(`cannot run the program: ${error.message}`));

// We cannot pass on SIGKILL. But it closes the input of this shell, which then does.
const guard = spawn("/bin/sh", ["-c", `read line; kill -KILL ${program.pid}`], {
  stdio: ["pipe", "ignore", "ignore"],
  detached: true,
});
// In an image without a shell the program runs unguarded, and ends with the container.
guard.on("error", () => {});

program.on("exit", (code, signal) => {
  guard.kill("SIGKILL");
  process.exitCode = code ?? 128 + constants.signals[signal];
});
