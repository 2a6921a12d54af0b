// Measures each entry point as a page loads it: bundled, minified and compressed. Fails above its limit.
//
// Needs the package esbuild, from RINGPOST_JS_TOOLS (a directory with node_modules) or an installed one. Without
// esbuild this check is skipped, or fails with RINGPOST_INSIST=1.

import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";
import { join } from "node:path";
import { brotliCompressSync, gzipSync } from "node:zlib";

/**
 * Limits in bytes. That of the client was raised from 8.5 KiB for the requests and events of conversations and changes,
 * and for catching up on a member's rooms, without which `message` would miss messages after a reconnect, and for waiting
 * when a node is overloaded. Both were raised by 0.25 KiB for answers with parts, and for changes that are too old to repeat.
 * The live lists are not part of it, so only a page that imports them pays for them.
 */
const BYTES_MAX = { "index.js": 11 * 1024, "live/index.js": 4.25 * 1024 };

const tools = process.env.RINGPOST_JS_TOOLS;
const require = createRequire(tools ? join(tools, "index.js") : import.meta.url);

let esbuild;
try {
  esbuild = require("esbuild");
} catch {
  console.log("skipped: the package esbuild is not installed; set RINGPOST_JS_TOOLS");
  process.exit(process.env.RINGPOST_INSIST === "1" ? 1 : 0);
}

for (const [entry, bytesMax] of Object.entries(BYTES_MAX)) {
  const { outputFiles } = await esbuild.build({
    entryPoints: [fileURLToPath(new URL(`../src/${entry}`, import.meta.url))],
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    write: false,
  });
  const code = outputFiles[0].contents;
  const [brotli, gzip] = [brotliCompressSync(code).length, gzipSync(code, { level: 9 }).length];
  console.log(`${entry}: minified ${code.length} bytes, gzip ${gzip}, brotli ${brotli} of at most ${bytesMax}`);
  if (brotli > bytesMax) {
    console.error(`${entry} is ${brotli - bytesMax} bytes too large`);
    process.exitCode = 1;
  }
}
