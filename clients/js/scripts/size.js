// Measures the bundled, minified and compressed size of each entry point, and fails if any exceeds
// its budget.

import { fileURLToPath } from "node:url";
import { brotliCompressSync, gzipSync } from "node:zlib";
import esbuild from "esbuild";

/**
 * Size budgets in bytes (brotli), set slightly above the current sizes. Raise one only for a
 * feature that needs it. Live lists and storage are separate entry points, so apps that do not
 * import them do not pay for them.
 */
const BYTES_MAX = {
  "index.js": 13.25 * 1024,
  "live/index.js": 11.25 * 1024,
  "storage.js": 1.5 * 1024,
};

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
  console.log(
    `${entry}: minified ${code.length} bytes, gzip ${gzip}, brotli ${brotli} (budget ${bytesMax})`,
  );
  if (brotli > bytesMax) {
    console.error(`${entry} is ${brotli - bytesMax} bytes too large`);
    process.exitCode = 1;
  }
}
