// Smoke test for the packed JavaScript client: imports every entry point. `.ci/release npm` runs it
// in a project where only the client is installed.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

const { exports, peerDependencies, devDependencies } = JSON.parse(readFileSync("node_modules/ringpost/package.json"));
const run = (command, ...args) => execFileSync(command, args, { stdio: "inherit" });

// The core entry points must load before any peer dependency is installed.
for (const entry of ["ringpost", "ringpost/live", "ringpost/storage"]) await import(entry);

const compiler = ["typescript", "@types/node", "@types/react"];
const needed = [...Object.keys(peerDependencies), ...compiler].map((name) => `${name}@${devDependencies[name]}`);
// The AI SDK's declarations import the json-schema types without depending on them.
run("npm", "install", "--no-audit", "--no-fund", ...needed, "@types/json-schema@7");

const entries = Object.keys(exports)
  .filter((path) => path !== "./package.json")
  .map((path) => path.replace(".", "ringpost"));
for (const entry of entries) {
  assert.notDeepEqual(Object.keys(await import(entry)), [], `${entry} exports nothing`);
  console.log(`imported ${entry}`);
}

// Type-checking catches declaration files missing from the package, including transitive imports.
writeFileSync("all.mts", entries.map((entry, index) => `export * as entry${index} from "${entry}";\n`).join(""));
run("node_modules/.bin/tsc", "--noEmit", "--strict", "--module", "nodenext", "--types", "node", "all.mts");
