// A backend that verifies a node's webhooks and callbacks, and returns each call's body.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";

import { verifyCallback, verifyEvents } from "ringpost/backend";

import { SECRET } from "./node.ts";

/** The number of events that have been received. */
export let eventCount = 0;

const server = createServer(async (request, response) => {
  try {
    if (request.url === "/events") {
      const { length } = await verifyEvents(request, SECRET);
      eventCount += length;
      response.end();
    } else {
      const callback = await verifyCallback(request, SECRET);
      response.end(JSON.stringify({ result: "body" in callback ? callback.body : null }));
    }
  } catch {
    // The node was killed in the middle of a request.
    response.destroy();
  }
});
await once(server.listen(0, "127.0.0.1").unref(), "listening");
const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;

export const BACKEND_FLAGS = `--webhook-url ${url}/events --webhook-events message --access-url ${url}/calls --webhook-secret-file SECRET`;
