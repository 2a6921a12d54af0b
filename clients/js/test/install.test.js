// Tests the documented ways to install the libraries from a clone.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { describe, it } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { START_MS } from "./support/wait.js";

const REPOSITORY = fileURLToPath(new URL("../../..", import.meta.url));
const env = { ...process.env, npm_config_offline: "true", npm_config_audit: "false" };
const run = async (cwd, command, ...flags) => (await promisify(execFile)(command, flags, { cwd, env, timeout: 4 * START_MS })).stdout;

/** Commands and requirements that would fetch one of our names from a public registry. */
const PUBLIC_NAME = [
  /\b(npm (install|i|add)|pnpm add|yarn add|pip[3x]? install|uv (add|tool install)|cargo (add|install))( [^ `#]+)*? ["']?ringpost(-server)?(?![\w./-])/,
  // The launcher's optional dependencies would be looked up.
  /\bnpm install (?!--offline).*ringpost-server-\d/,
  /\b(npx( --yes| -y)?|uvx) ["']?ringpost/,
  /\bringpost(-server)?(\[\w+\]|[>=~]=\d)/,
];

describe("the installation instructions", () => {
  it("give the JavaScript library access to the project's packages", async (test) => {
    const top = await mkdtemp(join(tmpdir(), "ringpost-"));
    test.after(() => rm(top, { recursive: true }));
    const [library, clone, project] = [join(REPOSITORY, "clients/js"), join(top, "clone"), join(top, "project")];
    // Other tests create and remove hidden directories meanwhile.
    const filter = (path) => !/^(node_modules|cjs|test|\..*-\w+)$/.test(basename(path));
    await cp(library, join(clone, "clients/js"), { recursive: true, filter });
    await mkdir(project);
    await writeFile(join(project, "package.json"), "{}");

    const [command] = (await readFile(join(library, "README.md"), "utf8")).match(/npm [^`\n]*PATH\/clients\/js[^`\n]*/);
    // A later `npm install` undoes some ways of making a copy, such as `--install-links`.
    await run(project, "sh", "-c", `${command.replace("PATH", clone)} && npm install`);
    for (const name of ["jose", "react"]) await cp(join(library, "node_modules", name), join(project, "node_modules", name), { recursive: true });
    const script = `await import("ringpost/react"); await (await import("ringpost/backend")).signToken({ sub: "ann" }, "s".repeat(40));`;
    await run(project, process.execPath, "--input-type=module", "-e", script);
  });

  it("add the Rust library to a project", async (test) => {
    const project = await mkdtemp(join(tmpdir(), "ringpost-"));
    test.after(() => rm(project, { recursive: true }));
    const [command] = (await readFile(join(REPOSITORY, "docs/guides/rust-library.md"), "utf8")).match(/^cargo add .*PATH$/m);
    await run(project, "sh", "-c", `cargo init --name app --vcs none && ${command.replace("PATH", REPOSITORY)} --offline`);
    const { packages } = JSON.parse(await run(project, "cargo", "metadata", "--offline", "--no-deps", "--format-version=1"));
    assert.equal(join(packages[0].dependencies[0].path, "/"), REPOSITORY);
  });

  it("never name a package in a public registry, because none is ours yet", async () => {
    const lines = await run(REPOSITORY, "git", "grep", "-InE", "(install|add|npm i|npx|uvx) .*ringpost|ringpost(-server)?[[>=~]", "--", "README.md", "clients", "deploy", "docs", "examples", "src", ":!*.test.js");
    const fetches = (line) => PUBLIC_NAME.some((pattern) => pattern.test(line)) && !/--no-index|--path/.test(line);
    assert.deepEqual(lines.split("\n").filter(fetches), []);
  });
});
