#!/usr/bin/env node
// Runs the program from the package for this platform, passes signals on to it, and ends as it ends.

import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import { constants } from "node:os";

/** A second signal to stop within this time is a copy: npm repeats the Ctrl-C that the terminal has sent us. */
const REPEAT_MS = 500;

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

// The listeners come first, so that no signal ends the launcher while it starts the program.
let stoppedAt;
function stop(signal) {
  if (stoppedAt !== undefined && performance.now() - stoppedAt < REPEAT_MS) return;
  stoppedAt = performance.now();
  program.kill(signal);
}
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, stop);
for (const signal of ["SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"]) process.on(signal, () => program.kill(signal));

// npx starts us through a shell, and passes SIGTERM only to that. Debian's shell then ends without telling us.
if (process.env.npm_lifecycle_event === "npx" && process.env.npm_lifecycle_script?.includes("ringpost")) {
  const parent = process.ppid;
  setInterval(() => {
    if (process.ppid !== parent && stoppedAt === undefined) stop("SIGTERM");
  }, 200).unref();
}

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
