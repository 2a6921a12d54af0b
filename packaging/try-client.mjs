// Imports each entry point of the JavaScript client. `.ci/release npm` runs this in a project that has only the
// packed client.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

const { exports, peerDependencies, devDependencies } = JSON.parse(readFileSync("node_modules/ringpost/package.json"));
const run = (command, ...args) => execFileSync(command, args, { stdio: "inherit" });

// The core needs no other package.
for (const entry of ["ringpost", "ringpost/live", "ringpost/storage"]) await import(entry);

const compiler = ["typescript", "@types/node", "@types/react"];
const needed = [...Object.keys(peerDependencies), ...compiler].map((name) => `${name}@${devDependencies[name]}`);
// The declarations of the AI SDK import those of json-schema, which it does not install.
run("npm", "install", "--no-audit", "--no-fund", ...needed, "@types/json-schema@7");

const entries = Object.keys(exports)
  .filter((path) => path !== "./package.json")
  .map((path) => path.replace(".", "ringpost"));
for (const entry of entries) {
  assert.notDeepEqual(Object.keys(await import(entry)), [], `${entry} exports nothing`);
  console.log(`imported ${entry}`);
}

// The compiler finds a file of declarations that was not packed, also one that only another such file imports.
writeFileSync("all.mts", entries.map((entry, index) => `export * as entry${index} from "${entry}";\n`).join(""));
run("node_modules/.bin/tsc", "--noEmit", "--strict", "--module", "nodenext", "--types", "node", "all.mts");
