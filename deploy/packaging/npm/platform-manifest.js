// Prints the package.json for the package that contains one platform's binary.
//
// Usage: `node platform-manifest.js OS CPU`, with values from `process.platform` and
// `process.arch`.

import { readFileSync } from "node:fs";

const [os, cpu] = process.argv.slice(2);
const { name, version, license, repository } = JSON.parse(readFileSync(new URL("package.json", import.meta.url)));
const manifest = {
  name: `${name}-${os}-${cpu}`,
  version,
  description: `The ${name} binary for ${os} on ${cpu}`,
  license,
  repository,
  // `libc` is omitted because the Linux binary is statically linked.
  os: [os],
  cpu: [cpu],
  // Otherwise Yarn keeps the package in a zip file, from which the binary cannot be executed.
  preferUnplugged: true,
};
console.log(JSON.stringify(manifest, null, 2));
