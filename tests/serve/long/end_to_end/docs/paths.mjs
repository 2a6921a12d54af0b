// Usage: paths.mjs TOKEN PATHS URL...
//
// Exercises each of the comma-separated PATHS under each URL the way a client would, and fails if
// any of them does not work. STREAM_ATTEMPTS is the number of times to open an HTTP stream that the
// proxy cuts off.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import WebSocket from "ws";

const [token, paths, ...urls] = process.argv.slice(2);
const headers = { Authorization: `Bearer ${token}` };
const connect = JSON.stringify({ id: 1, connect: { token } });

/** Opens a WebSocket and returns its first message. */
async function firstMessage(url, request) {
  const socket = new WebSocket(url, { headers });
  if (request) socket.on("open", () => socket.send(request));
  const [text] = await once(socket, "message");
  socket.terminate();
  return JSON.parse(text);
}

/** The response ended before the expected reply arrived. */
class Ended extends Error {}

/** Returns a function that waits for the reply with a given ID in a streaming response. */
function repliesOf(response) {
  assert.equal(response.status, 200);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  return async (id) => {
    for (;;) {
      const lines = text.split("\n").slice(0, -1).filter(Boolean);
      const reply = lines.map((line) => JSON.parse(line.replace(/^data: /, ""))).find((it) => it.id === id);
      if (reply) return reply;
      const { value, done } = await reader.read();
      if (done) throw new Ended(text);
      text += value;
    }
  };
}

/** When a stream is cut off, Caddy ends the response and Traefik closes the connection. */
const isCutOff = (error) => error instanceof Ended || error?.cause?.code === "UND_ERR_SOCKET";

/**
 * Opens an HTTP stream and passes its replies to `use`. Like a real client, it starts over if the
 * stream is cut off.
 */
async function withStream(url, use) {
  for (let left = Number(process.env.STREAM_ATTEMPTS); ; left--) {
    let reply;
    try {
      reply = repliesOf(await fetch(url, { method: "POST", body: connect }));
      return await use(reply);
    } catch (error) {
      // A command can be rejected because its stream was just cut off. Detect that by waiting for a
      // reply that will never come.
      const streamError = reply && (await Promise.race([reply(-1).catch((it) => it), setTimeout(2000)]));
      if (left <= 1 || !(isCutOff(error) || isCutOff(streamError))) throw error;
    }
  }
}

const uses = {
  "/ws": async (url) => assert.equal((await firstMessage(`${url}?redirect=never`)).type, "welcome"),
  "/locate": async (url) => assert.ok((await (await fetch(url, { headers })).json()).node),
  "/connection/websocket": async (url) => assert.ok((await firstMessage(url, connect)).connect),
  "/connection/http_stream": (url) => withStream(url, async (reply) => assert.ok((await reply(1)).connect)),
  "/connection/sse": async (url) => {
    const reply = repliesOf(await fetch(`${url}?cf_connect=${encodeURIComponent(connect)}`));
    assert.ok((await reply(1)).connect);
  },
  "/emulation": (url) =>
    withStream(url.replace(/emulation$/, "connection/http_stream"), async (reply) => {
      const { session, node } = (await reply(1)).connect;
      const data = JSON.stringify({ id: 2, publish: { channel: "#nobody", data: 1 } });
      assert.equal((await fetch(url, { method: "POST", body: JSON.stringify({ session, node, data }) })).status, 204);
      assert.ok((await reply(2)).publish);
    }),
};

for (const url of urls) {
  for (const path of paths.split(",")) {
    console.log(url + path);
    await uses[path](url + path);
  }
}
process.exit(0);
