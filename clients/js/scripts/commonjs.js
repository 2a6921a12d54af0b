// Generates a CommonJS build of src/ in cjs/, for Jest and other loaders that cannot require ES
// modules.
//
// npm runs this script when it packs the package or installs it from a directory. devDependencies
// are not installed at that point, so it cannot use a compiler. It supports only the named imports
// and exports that the sources use, and fails on any other module syntax. Line numbers are
// preserved.

import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { compileFunction } from "node:vm";

const [source, target] = ["../src", "../cjs"].map((path) =>
  fileURLToPath(new URL(path, import.meta.url)),
);

function toCommonJs(code) {
  const exported = [];
  const body = code
    .replace(
      /^import (\{[^}]*\}) from ("[^"]+");/gm,
      (_, names, path) => `const ${names.replaceAll(" as ", ": ")} = require(${path});`,
    )
    .replace(/^export \{([\w\s,]*)\}(?: from ("[^"]+"))?;/gm, (_, list, path) => {
      exported.push(
        ...list.match(/\w+/g).map((name) => (path ? `${name}: require(${path}).${name}` : name)),
      );
      return list.replace(/[^\n]/g, "");
    })
    .replace(/^export ((?:async )?(?:function\*?|class|const) (\w+))/gm, (_, declaration, name) => {
      exported.push(name);
      return declaration;
    });
  return `"use strict"; ${body}\nmodule.exports = { ${exported.join(", ")} };\n`;
}

rmSync(target, { recursive: true, force: true });
for (const file of readdirSync(source, { recursive: true }).filter((file) =>
  file.endsWith(".js"),
)) {
  const code = toCommonJs(readFileSync(join(source, file), "utf8"));
  // Throws if any module syntax is left.
  compileFunction(code, [], { filename: join(source, file) });
  mkdirSync(dirname(join(target, file)), { recursive: true });
  writeFileSync(join(target, file), code);
}
writeFileSync(join(target, "package.json"), '{ "type": "commonjs" }\n');
