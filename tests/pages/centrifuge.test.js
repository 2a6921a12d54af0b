// Tests the Centrifugo JavaScript SDK in a browser, on networks that allow or block WebSockets.

import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, describe, it } from "node:test";

import { Browser } from "../../clients/js/test/support/chromium.js";
import { Cluster } from "../../clients/js/test/support/cluster.js";
import { withoutBrowser } from "../../clients/js/test/support/platform.js";
import { START_MS, until } from "../../clients/js/test/support/wait.js";
import { Gateway } from "./support/gateway.js";

/** Runs in the browser. Connects using the first transport that works and subscribes to a room. */
async function connectInPage(user, transports) {
  const client = new globalThis.Centrifuge(transports, { maxReconnectDelay: 1000 });
  const state = { client, transport: "", received: [], gaps: 0 };
  (globalThis.clients ??= {})[user] = state;
  client.on("connected", ({ transport }) => (state.transport = transport));
  state.room = client.newSubscription("lobby");
  state.room.on("publication", ({ data }) => state.received.push(data));
  state.room.on("subscribed", ({ wasRecovering, recovered }) => (state.gaps += wasRecovering && !recovered ? 1 : 0));
  state.room.subscribe();
  client.connect();
  await state.room.ready();
  return state.transport;
}

describe("the Centrifugo SDK in a browser", { skip: withoutBrowser }, () => {
  /** @type {Cluster} */
  let cluster;
  /** @type {Gateway} */
  let gateway;
  const page = new Browser();
  const address = ({ url }) => new URL(url).host;

  before(async () => {
    gateway = await Gateway.start(() => cluster?.running.map(address) ?? []);
    await page.start(gateway.url);
    await page.until("the library is loaded", "'Centrifuge' in globalThis");
  });
  after(async () => {
    await page.stop();
    await gateway?.stop();
  });
  // Each test gets its own cluster, because a second crash would cost the voters their majority.
  beforeEach(async () => {
    cluster = await Cluster.start(3);
  });
  afterEach(() => cluster?.stop());

  /**
   * @param {string} user
   * @param {string} transport
   * @param {string} [origin]
   */
  const connect = (user, transport, origin = gateway.url) => {
    const endpoint = (name) => {
      const url = new URL(`/connection/${name}?user=${user}`, origin);
      if (name === "websocket") url.protocol = "ws";
      return { transport: name, endpoint: url.href };
    };
    const transports = JSON.stringify([...new Set(["websocket", transport])].map(endpoint));
    return page.run(`(${connectInPage})("${user}", ${transports})`);
  };

  it("uses WebSocket when available", async () => {
    assert.equal(await connect("websocket", "websocket", `http://${address(cluster.nodes[0])}`), "websocket");
    await page.run("clients.websocket.client.disconnect()");
    assert.deepEqual(gateway.counts, {});
  });

  for (const transport of ["http_stream", "sse"]) {
    it(`falls back to ${transport} when WebSockets are blocked and survives a node crash`, async () => {
      assert.equal(await connect(transport, transport), transport);
      const { counts } = gateway;
      assert.ok(counts.blocked > 0);
      const publish = (number) => page.run(`clients.${transport}.room.publish(${number}).then(() => true, () => false)`);
      const received = () => page.run(`clients.${transport}.received`);
      const sent = [];
      const send = async (count) => {
        for (const last = sent.length + count; sent.length < last; ) {
          // A failed publish may still have been delivered. Retry with the same number.
          await until(`message ${sent.length} is accepted`, () => publish(sent.length), START_MS);
          sent.push(sent.length);
        }
        await until("all messages arrive", async () => new Set(await received()).size === sent.length);
      };
      await send(20);
      assert.deepEqual(await received(), sent);
      // The gateway spread these requests across all nodes, although only one hosts the session.
      assert.ok(counts["/emulation"] >= 20);
      await cluster.nodes[0].kill();
      await send(20);
      const inOrder = [...new Set(await received())];
      assert.deepEqual(inOrder, sent);
      assert.equal(await page.run(`clients.${transport}.gaps`), 0);
      await page.run(`clients.${transport}.client.disconnect()`);
    });
  }
});
