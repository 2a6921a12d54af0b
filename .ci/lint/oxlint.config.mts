import { defineConfig } from "oxlint";

export default defineConfig({
  categories: { correctness: "error" },
  env: { builtin: true, browser: true, node: true },
  // Tests have no type checker to find a misspelled name.
  rules: { "no-undef": "error" },
});
