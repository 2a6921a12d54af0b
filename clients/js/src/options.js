// Validates the client's options and applies defaults.

import { RingpostError } from "./errors.js";
import { nodeUrl } from "./urls.js";

/** @typedef {ReturnType<typeof settingsOf>} Settings */

const DEFAULTS = {
  followRedirects: true,
  autoAck: true,
  catchUp: true,
  outstandingMax: 512,
  bufferMax: 1024,
  seenMax: 8192,
  connectTimeoutMs: 15_000,
  closeTimeoutMs: 5_000,
  backoffMinMs: 20,
  backoffFirstMs: 1_000,
  backoffMaxMs: 30_000,
  pingAfterMs: Infinity,
  pongWithinMs: 10_000,
};

/** @param {import("../index.d.ts").Options} options */
export function settingsOf(options) {
  const { url, user, token } = options;
  // An empty list leaves `first` undefined, which `nodeUrl` rejects.
  const [first, ...others] = [url].flat();
  const nodes = [first, ...others].map(nodeUrl);
  if (user === undefined && token === undefined && !options.tokenless) {
    throw new RingpostError("unauthorized", "no user or token");
  }
  if (!(options.WebSocket ?? globalThis.WebSocket)) {
    throw new RingpostError("unsupported", "no WebSocket: pass one as an option, such as ws");
  }
  const overrides = Object.entries(options).filter(([, value]) => value !== undefined);
  /** @type {typeof options & typeof DEFAULTS & {nodes: string[]}} */
  const settings = { url, ...DEFAULTS, ...Object.fromEntries(overrides), nodes };
  return settings;
}
