// Public types of `ringpost/handoff`: the route that `ringpost proxy --handoff-path` calls.

import type { IncomingMessage, ServerResponse } from "node:http";

/** A key's state. A string is sent as UTF-8, and an empty state is still a state. */
export type State = Uint8Array | string;

export interface HandoffOptions {
  /**
   * Unloads a key, and returns its state. Return nothing if the key is saved, or was not loaded.
   * To keep the key here, throw before you unload it: the node asks again later.
   */
  release(key: string): State | null | void | Promise<State | null | void>;
  /**
   * Loads a state that `release` returned, here or on another instance, replacing whatever this
   * instance has for the key. Throw to decline it. Omit it if `release` never returns a state.
   */
  restore?(key: string, state: Buffer): unknown;
  /** Default: `RINGPOST_HANDOFF_SECRET`. Without a secret, every request is rejected. */
  secret?: string;
}

/**
 * Creates the route's handler, which must run before any body parser. Calls for one key run one at
 * a time. If one throws, the handler logs the error and responds with 500; it never rejects.
 */
export declare function createHandoff(
  options: HandoffOptions,
): (request: IncomingMessage, response: ServerResponse) => Promise<void>;
