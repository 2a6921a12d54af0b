// paths.mjs TOKEN PATHS URL…: uses each of the paths below each URL as a client does. Fails if one does not work.

import assert from "node:assert/strict";
import { once } from "node:events";
import WebSocket from "ws";

const [token, paths, ...urls] = process.argv.slice(2);
const headers = { Authorization: `Bearer ${token}` };
const connect = JSON.stringify({ id: 1, connect: { token } });

/** Returns the first message of a WebSocket. */
async function firstMessage(url, request) {
  const socket = new WebSocket(url, { headers });
  if (request) socket.on("open", () => socket.send(request));
  const [text] = await once(socket, "message");
  socket.terminate();
  return JSON.parse(text);
}

/** Returns a function that waits for the reply with an id, in a response that does not end. */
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
      assert.ok(!done, text);
      text += value;
    }
  };
}

const openStream = (url) => fetch(url, { method: "POST", body: connect });

const uses = {
  "/ws": async (url) => assert.equal((await firstMessage(`${url}?redirect=never`)).type, "welcome"),
  "/locate": async (url) => assert.ok((await (await fetch(url, { headers })).json()).node),
  "/connection/websocket": async (url) => assert.ok((await firstMessage(url, connect)).connect),
  "/connection/http_stream": async (url) => assert.ok((await repliesOf(await openStream(url))(1)).connect),
  "/connection/sse": async (url) => {
    const reply = repliesOf(await fetch(`${url}?cf_connect=${encodeURIComponent(connect)}`));
    assert.ok((await reply(1)).connect);
  },
  "/emulation": async (url) => {
    const reply = repliesOf(await openStream(url.replace(/emulation$/, "connection/http_stream")));
    const { session, node } = (await reply(1)).connect;
    const data = JSON.stringify({ id: 2, publish: { channel: "#nobody", data: 1 } });
    assert.equal((await fetch(url, { method: "POST", body: JSON.stringify({ session, node, data }) })).status, 204);
    assert.ok((await reply(2)).publish);
  },
};

for (const url of urls) {
  for (const path of paths.split(",")) {
    console.log(url + path);
    await uses[path](url + path);
  }
}
process.exit(0);
