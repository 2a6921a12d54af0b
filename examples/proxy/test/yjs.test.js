import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import * as esbuild from "esbuild";

import { yjs } from "./examples.js";
import { browser, Cluster, handshake, platform, ROOT, until } from "./harness.js";

const skip = platform.withoutBrowser;

/** Serves the editor as `npm run editor` does, and returns its URL. */
async function serveEditor(t) {
  const options = { entryPoints: ["yjs/editor.js"], bundle: true, outdir: "yjs/dist" };
  const context = await esbuild.context({ ...options, absWorkingDir: ROOT, write: false });
  t.after(() => context.dispose());
  const { port } = await context.serve({ host: "127.0.0.1", port: 0, servedir: "yjs" });
  return `http://127.0.0.1:${port}`;
}

test("two editors keep all edits and stay together as a document moves", { skip }, async (t) => {
  const [doc] = await Cluster.findKeys(t, { n4: "notes" });
  const cluster = await Cluster.start(t, yjs);
  const open = await browser(t);
  const url = `${await serveEditor(t)}/?server=ws://${cluster.address}&doc=${doc}`;
  const editors = [await open(url), await open(url)];
  const linesOf = async (page) => (await page.getByRole("textbox").inputValue()).split("\n");

  // Both editors type all the time, whether or not they are connected.
  const typed = [];
  const type = (page) => {
    typed.push("ab"[editors.indexOf(page)] + typed.length);
    return page.keyboard.insertText(`${typed.at(-1)}\n`);
  };
  for (const page of editors) await page.getByRole("textbox").focus();
  let isTyping = true;
  t.after(() => (isTyping = false));
  const typists = editors.map(async (page) => {
    while (isTyping && !page.isClosed()) await Promise.allSettled([type(page), setTimeout(200)]);
  });

  const hasEveryEdit = async (page, label) => {
    const expected = [...typed];
    const hasAll = (lines) => expected.every((line) => lines.has(line));
    await until(`every edit arrives ${label}`, async () => hasAll(new Set(await linesOf(page))));
  };
  await cluster.changeThreeTimes(doc, async (label) => {
    for (const page of editors) await type(page);
    for (const page of editors) {
      await hasEveryEdit(page, label);
      await page.getByText("Connected. Editors: 2").waitFor();
    }
  });
  isTyping = false;
  await Promise.all(typists);

  // A newcomer gets the whole document from a server that started without it.
  editors.push(await open(url));
  for (const page of editors) await hasEveryEdit(page, "in the end");
  const [first, ...others] = await Promise.all(editors.map(linesOf));
  assert.deepEqual(first.filter(Boolean).sort(), typed.sort());
  for (const other of others) assert.deepEqual(other, first);
});

test("an odd URL cannot open a second copy", { skip: platform.withoutCluster }, async (t) => {
  const [{ port }] = (await Cluster.start(t, yjs, 2)).nodes;
  for (const path of ["/notes", "/%6Eotes?a", "/a%2Fb", "/%EF%BF%BD"]) {
    assert.equal(await handshake(port, path), 101, path);
  }
  // The node rejects these, which have no key or an ambiguous one.
  for (const path of ["/a/../notes", "//notes", "/"]) {
    assert.equal(await handshake(port, path), 400, path);
  }
  // The server rejects these, whose document is not their key.
  for (const path of ["/a/b", "/%FF"]) assert.equal(await handshake(port, path), 403, path);
});
