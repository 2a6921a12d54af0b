// Measures each entry point as a page loads it: bundled, minified and compressed. Fails above its limit.

import { fileURLToPath } from "node:url";
import { brotliCompressSync, gzipSync } from "node:zlib";
import esbuild from "esbuild";

/**
 * Limits in bytes, a little above what each entry point has. Raise one only for a feature that needs it. The live lists and
 * the storage are entry points of their own, so only a page that imports them pays for them.
 */
const BYTES_MAX = { "index.js": 12.25 * 1024, "live/index.js": 10.5 * 1024, "storage.js": 1.375 * 1024 };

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
