// Entry point of `ringpost/backend`. Maps each client method to its HTTP endpoint.

import { RingpostError } from "../errors.js";
import { connectionError, Nodes } from "./nodes.js";
import { IS_UNAVAILABLE, isUnavailable } from "./outage.js";
import { pipe } from "./pipe.js";
import { send } from "./send.js";

export { RingpostError };
export { signToken, verifyEvents, verifyCallback } from "./signatures.js";

/** @import * as Api from "../../backend.d.ts" */
/** @import { Call } from "./nodes.js" */
/** @import { paths } from "./generated/openapi.js" */

/** @type {typeof Api.createBackend} */
export function createBackend(options) {
  const nodes = new Nodes(options);
  /** @type {(messages: any, options?: Api.SendOptions) => Promise<any>} */
  const sendAny = (messages, options) => send(nodes, messages, options);
  const call = operation.bind(undefined, nodes);
  const json = JSON.stringify;
  return {
    send: sendAny,
    pipe: (source, options) => pipe(sendAny, source, options),
    ...{ [IS_UNAVAILABLE]: isUnavailable.bind(undefined, nodes) },

    getUser: call("GET", "/v1/users/{user}"),
    getUserRooms: call("GET", "/v1/users/{user}/rooms"),
    getMessages: call("GET", "/v1/users/{user}/messages"),
    disconnect: call("DELETE", "/v1/users/{user}/sessions"),
    clearInbox: call("DELETE", "/v1/users/{user}/messages", { isKeyed: true }),
    removeSent: call("DELETE", "/v1/users/{user}/sent", { isKeyed: true }),
    eraseUser: call("DELETE", "/v1/users/{user}", { isKeyed: true }),

    listRooms: call("GET", "/v1/rooms"),
    getRoom: call("GET", "/v1/rooms/{room}"),
    getRoomMessages: call("GET", "/v1/rooms/{room}/messages"),
    getRoomData: call("GET", "/v1/rooms/{room}/data"),
    patchRoomData: call("PATCH", "/v1/rooms/{room}/data", { write: json, isKeyed: true }),
    clearRoom: call("DELETE", "/v1/rooms/{room}/messages", { isKeyed: true }),
    eraseRoom: call("DELETE", "/v1/rooms/{room}", { isKeyed: true }),

    getMembers: call("GET", "/v1/rooms/{room}/members"),
    addMember: call("PUT", "/v1/rooms/{room}/members/{user}", { write: json }),
    removeMember: call("DELETE", "/v1/rooms/{room}/members/{user}"),
    updateMembers: call("PATCH", "/v1/rooms/{room}/members", { write: json }),
    patchPrefs: call("PATCH", "/v1/rooms/{room}/members/{user}/prefs", {
      write: json,
      isKeyed: true,
    }),

    cluster: call("GET", "/v1/cluster"),
    bootstrap: call("POST", "/v1/cluster/bootstrap"),
    removeNode: call("DELETE", "/v1/cluster/members/{member}"),
    acceptArchiveLoss: call("POST", "/v1/cluster/archive/accept-loss"),
    compact: call("POST", "/v1/compact"),
    backup: call("GET", "/v1/backup", { read: bytes }),
    restore: call("POST", "/v1/restore", {
      write: (step) => step,
      type: "application/x-protobuf",
      read: bytes,
    }),
    tail: call("GET", "/v1/tail", { read: events }),
    getStats: call("GET", "/v1/stats"),
    getConfig: call("GET", "/v1/config"),
    setLogFilter: call("PUT", "/v1/log-filter", { write: json }),
    healthz: call("GET", "/healthz", { read: text }),
    readyz: call("GET", "/readyz", { read: text }),
    metrics: call("GET", "/metrics", { read: text }),
  };
}

/**
 * Builds the client method for an endpoint. The method takes the path parameters, then the body (if
 * `write` is given to encode it), then the options. `isKeyed` adds an idempotency key.
 * @param {Nodes} nodes
 * @param {string} method
 * @param {keyof paths} template
 * @param {{write?: (body: any) => BodyInit, type?: string, read?: Call["read"], isKeyed?: boolean}}
 *   [form]
 * @returns {(...values: any[]) => Promise<any>}
 */
function operation(nodes, method, template, { write, type, read, isKeyed } = {}) {
  return async (...values) => {
    let path = template.replace(/{(\w+)}/g, (_, param) => segment(param, values.shift()));
    const body = write?.(values.shift());
    // Pass unknown options in the query so that the node rejects them. Silently ignoring one could
    // make a deletion broader than intended.
    const { signal, timeoutMs, idempotencyKey, ...query } = values.shift() ?? {};
    const params = Object.entries(query).filter(([, value]) => value !== undefined);
    if (params.length > 0) path += `?${new URLSearchParams(params)}`;
    const headers = {
      "content-type": type,
      "idempotency-key": isKeyed && (idempotencyKey || crypto.randomUUID()),
    };
    // A slow node keeps executing a write even after the caller has timed out, which could undo the
    // caller's next write.
    const waitIfAlive = method !== "GET";
    return nodes.withRetries({ signal, timeoutMs }, (request) =>
      request({ method, path, headers, body, read, waitIfAlive }),
    );
  };
}

/**
 * Encodes a path parameter. Rejects `.` and `..`, which `fetch` resolves however they are escaped.
 * The request would reach a different endpoint: clearing the inbox of `.` would erase the user
 * `messages`.
 * @param {string} param
 * @param {unknown} name
 */
function segment(param, name) {
  if (typeof name !== "string" || /^\.{0,2}$|\p{Surrogate}/u.test(name)) {
    throw new RingpostError(
      "bad_request",
      `${JSON.stringify(name)} is not a valid ${param} in a URL`,
    );
  }
  return encodeURIComponent(name);
}

const text = (/** @type {Response} */ response) => response.text();
const bytes = async (/** @type {Response} */ response) =>
  new Uint8Array(await response.arrayBuffer());

/**
 * Parses server-sent events. Nodes write each event on a single `data:` line.
 * @type {NonNullable<Call["read"]>}
 */
const events = async function* (response, signal) {
  let rest = "";
  try {
    for await (const chunk of /** @type {any} */ (response.body).pipeThrough(
      new TextDecoderStream(),
    )) {
      const lines = (rest + chunk).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) {
        if (line.startsWith("data:")) yield JSON.parse(line.slice("data:".length));
      }
    }
  } catch (error) {
    signal.throwIfAborted();
    throw connectionError(response.url, error);
  }
};
