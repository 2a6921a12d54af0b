// Prints the package.json of the package with the program. Arguments: Node's names of the system and the processor.

import { readFileSync } from "node:fs";

const [os, cpu] = process.argv.slice(2);
const { name, version, license, repository } = JSON.parse(readFileSync(new URL("package.json", import.meta.url)));
const manifest = {
  name: `${name}-${os}-${cpu}`,
  version,
  description: `The program of ${name} for ${os} on ${cpu}`,
  license,
  repository,
  // There is no `libc`, because the program for Linux is static.
  os: [os],
  cpu: [cpu],
  // Yarn would keep the package in a zip file, from which no program can run.
  preferUnplugged: true,
};
console.log(JSON.stringify(manifest, null, 2));
