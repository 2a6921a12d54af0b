// Makes a test use `ai` 6 instead of 7. Load it with `node --import`.

import { registerHooks } from "node:module";

/** The npm aliases in package.json. */
const ALIASES = { ai: "ai-6", "@ai-sdk/react": "ai-6-react" };

registerHooks({
  resolve(specifier, context, next) {
    const aliased = specifier.replace(/^(ai|@ai-sdk\/react)(?=\/|$)/, (name) => ALIASES[name]);
    return next(aliased, context);
  },
});
