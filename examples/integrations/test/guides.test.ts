// Checks that the assistant guide shows the code of the apps that the other tests run.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

const read = (path: string) => readFileSync(join(import.meta.dirname, "../../..", path), "utf8");

/** Returns a section's code blocks, each with the prose between it and the previous one. */
function blocksOf(heading: string) {
  const sections = read("docs/guides/assistant.md").split(/^## /m);
  const section = sections.find((text) => text.startsWith(`${heading}\n`));
  assert.ok(section, `the guide has no section "${heading}"`);
  const matches = section.matchAll(/(.*?)^```(\w*)([^\n]*)\n(.*?)^```/gms);
  return [...matches]
    .filter(([, , language]) => language !== "text")
    .map(([, prose, language, attributes, code]) => {
      const file = /file=(\S+)/.exec(attributes)?.[1];
      assert.ok(file, `this block names no file:\n${code}`);
      const diff = language === "diff" ? code : code.replace(/^/gm, "+");
      return { prose, file, lines: diff.split("\n").filter((line) => line.slice(1).trim()) };
    });
}

// clients/js/test/guides.test.js checks the other sections.
for (const heading of ["Apps with their own database", "FastAPI and pydantic-ai", "assistant-ui"]) {
  test(`every kept or added line in "${heading}" appears in order in its file`, () => {
    const blocks = blocksOf(heading);
    assert.notEqual(blocks.length, 0);
    for (const { file, lines } of blocks) {
      const source = read(file).split("\n");
      let position = 0;
      for (const line of lines.filter((line) => !line.startsWith("-"))) {
        position = source.indexOf(line.slice(1), position) + 1;
        assert.ok(position > 0, `${file} lacks this line, or has it earlier:\n${line}`);
      }
    }
  });

  test(`"${heading}" states the correct line counts`, () => {
    for (const { prose, file, lines } of blocksOf(heading)) {
      const stated = /\*\*(\d+)\s+lines\*\*/.exec(prose)?.[1];
      const added = lines.filter((line) => /^\+(?!\s*(\/\/|\/\*\*))/.test(line));
      if (stated) assert.equal(Number(stated), added.length, file);
    }
  });
}
