// Makes a test use the oldest release of the AI SDK that `peerDependencies` allows, for the major
// version in `RINGPOST_AI_MAJOR`. Load it with `node --import`.

import assert from "node:assert/strict";
import { createRequire, registerHooks } from "node:module";

const require = createRequire(import.meta.url);
const major = process.env.RINGPOST_AI_MAJOR;
/** The npm aliases in package.json. */
const ALIASES = { ai: `ai-${major}`, "@ai-sdk/react": `ai-${major}-react` };

for (const [name, alias] of Object.entries(ALIASES)) {
  const ranges = require("../../package.json").peerDependencies[name].split(" || ");
  const { version } = require(`${alias}/package.json`);
  assert.ok(ranges.includes(`^${version}`), `${alias} is not the oldest allowed ${name}`);
}

registerHooks({
  resolve(specifier, context, next) {
    const aliased = specifier.replace(/^(ai|@ai-sdk\/react)(?=\/|$)/, (name) => ALIASES[name]);
    return next(aliased, context);
  },
});
