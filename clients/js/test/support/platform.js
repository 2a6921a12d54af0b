// Locates the tests' prerequisites: the `ws` package, the `ringpost` binary and a browser. Tests
// with a missing prerequisite are skipped, or fail if RINGPOST_INSIST=1.

import { existsSync } from "node:fs";
import { fileURLToPath, pathToFileURL } from "node:url";
import { join } from "node:path";

const forbidSkips = process.env.RINGPOST_INSIST === "1";

/** @returns {Promise<any>} the module, or a message explaining why it is missing */
async function loadWs() {
  const directory = process.env.RINGPOST_WS;
  try {
    return await import(directory ? pathToFileURL(join(directory, "wrapper.mjs")).href : "ws");
  } catch {
    return `the package ws is missing${directory ? ` in ${directory}` : ""}: run npm install ws, or set RINGPOST_WS`;
  }
}

function findBinary() {
  const configured = process.env.RINGPOST_BIN;
  if (configured) return { binary: existsSync(configured) && configured, tried: configured };
  const tried = ["release", "debug"].map((profile) =>
    fileURLToPath(new URL(`../../../../target/${profile}/ringpost`, import.meta.url)),
  );
  return { binary: tried.find(existsSync), tried: tried.join(" or ") };
}

function findChromium() {
  const folders = (process.env.PATH ?? "").split(":");
  const names = ["chromium", "chromium-browser", "google-chrome"];
  const found = folders.flatMap((folder) => names.map((name) => join(folder, name)));
  return process.env.RINGPOST_CHROMIUM ?? found.find(existsSync);
}

const ws = await loadWs();
const { binary, tried } = findBinary();

export const WebSocket = ws.WebSocket;
export const WebSocketServer = ws.WebSocketServer;
export const chromium = findChromium();
export { binary };

/**
 * Returns `reason` for use as a test's `skip` option. If RINGPOST_INSIST=1, throws instead of
 * skipping.
 */
export function skip(/** @type {string | false} */ reason) {
  if (reason && forbidSkips) throw new Error(`this test must not be skipped: ${reason}`);
  return reason;
}

export const withoutWs = skip(typeof ws === "string" && ws);
export const withoutCluster = withoutWs || skip(!binary && `${tried} is missing: run cargo build`);
export const withoutBrowser =
  withoutCluster || skip(!chromium && "no Chromium found: install it, or set RINGPOST_CHROMIUM");
