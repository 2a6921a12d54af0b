// Writes a CommonJS copy of src/ to cjs/, for Jest and other loaders that cannot require ES modules.
//
// npm runs this when it packs the package or installs it from a directory. No devDependencies are
// installed then, so it uses no compiler. It supports the named imports and exports that the sources
// use, and fails for any other module syntax. Line numbers stay the same.

import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { compileFunction } from "node:vm";

const [source, target] = ["../src", "../cjs"].map((path) => fileURLToPath(new URL(path, import.meta.url)));

function toCommonJs(code) {
  const exported = [];
  const body = code
    .replace(/^import (\{[^}]*\}) from ("[^"]+");/gm, (_, names, path) => `const ${names.replaceAll(" as ", ": ")} = require(${path});`)
    .replace(/^export \{([\w\s,]*)\}(?: from ("[^"]+"))?;/gm, (_, list, path) => {
      exported.push(...list.match(/\w+/g).map((name) => (path ? `${name}: require(${path}).${name}` : name)));
      return list.replace(/[^\n]/g, "");
    })
    .replace(/^export ((?:async )?(?:function\*?|class|const) (\w+))/gm, (_, declaration, name) => {
      exported.push(name);
      return declaration;
    });
  return `"use strict"; ${body}\nmodule.exports = { ${exported.join(", ")} };\n`;
}

rmSync(target, { recursive: true, force: true });
for (const file of readdirSync(source, { recursive: true }).filter((file) => file.endsWith(".js"))) {
  const code = toCommonJs(readFileSync(join(source, file), "utf8"));
  // Throws if any module syntax is left.
  compileFunction(code, [], { filename: join(source, file) });
  mkdirSync(dirname(join(target, file)), { recursive: true });
  writeFileSync(join(target, file), code);
}
writeFileSync(join(target, "package.json"), '{ "type": "commonjs" }\n');
