// Centrifugo's JavaScript client in a browser, in networks with and without WebSockets.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";

import { Browser } from "../../clients/js/test/support/chromium.js";
import { Cluster } from "../../clients/js/test/support/cluster.js";
import { withoutBrowser } from "../../clients/js/test/support/platform.js";
import { until } from "../../clients/js/test/support/wait.js";
import { Gateway } from "./support/gateway.js";

/** Connects a user with the first transport that works, and subscribes to a room. Runs in the page. */
async function open_(user, transports) {
  const client = new globalThis.Centrifuge(transports, { maxReconnectDelay: 1000 });
  const known = { client, transport: "", heard: [], gaps: 0 };
  (globalThis.clients ??= {})[user] = known;
  client.on("connected", ({ transport }) => (known.transport = transport));
  known.room = client.newSubscription("lobby");
  known.room.on("publication", ({ data }) => known.heard.push(data));
  known.room.on("subscribed", ({ wasRecovering, recovered }) => (known.gaps += wasRecovering && !recovered ? 1 : 0));
  known.room.subscribe();
  client.connect();
  await known.room.ready();
  return known.transport;
}

describe("Centrifugo's client in a browser", { skip: withoutBrowser }, () => {
  /** @type {Cluster} */
  let cluster;
  /** @type {Gateway} */
  let gateway;
  const page = new Browser();
  const address = ({ url }) => new URL(url).host;

  before(async () => {
    // Two nodes crash, and a message needs two copies.
    cluster = await Cluster.start(4);
    gateway = await Gateway.start(() => cluster.nodes.map(address));
    await page.start(gateway.url);
    await page.until("the library is loaded", "'Centrifuge' in globalThis");
  });
  after(async () => {
    await page.stop();
    await gateway?.stop();
    await cluster?.stop();
  });

  /** @param {string} user @param {string} transport @param {string} [origin] */
  const connect = (user, transport, origin = gateway.url) => {
    const endpoint = (name) => {
      const url = new URL(`/connection/${name}?user=${user}`, origin);
      if (name === "websocket") url.protocol = "ws";
      return { transport: name, endpoint: url.href };
    };
    const transports = JSON.stringify([...new Set(["websocket", transport])].map(endpoint));
    return page.run(`(${open_})("${user}", ${transports})`);
  };

  it("uses a WebSocket if possible", async () => {
    assert.equal(await connect("websocket", "websocket", `http://${address(cluster.nodes[0])}`), "websocket");
    await page.run("clients.websocket.client.disconnect()");
    assert.deepEqual(gateway.counts, {});
  });

  for (const transport of ["http_stream", "sse"]) {
    it(`uses ${transport} if WebSockets are blocked, and survives the crash of a node`, async () => {
      assert.equal(await connect(transport, transport), transport);
      const { counts } = gateway;
      assert.ok(counts.refused > 0);
      const publish = (number) => page.run(`clients.${transport}.room.publish(${number}).then(() => true, () => false)`);
      const heard = () => page.run(`clients.${transport}.heard`);
      const sent = [];
      const send = async (count) => {
        for (const last = sent.length + count; sent.length < last; ) {
          // A failed message may arrive or not. The next attempt sends the same number.
          if (await publish(sent.length)) sent.push(sent.length);
        }
        await until("all arrive", async () => new Set(await heard()).size === sent.length);
      };
      await send(20);
      assert.deepEqual(await heard(), sent);
      // The gateway has spread the requests over all nodes, but the session is on one.
      assert.ok(counts["/emulation"] >= 20);
      await cluster.nodes.find(({ process }) => process.exitCode === null && process.signalCode === null).kill();
      cluster.nodes = cluster.nodes.filter(({ process }) => process.signalCode === null);
      await send(20);
      const inOrder = [...new Set(await heard())];
      assert.deepEqual(inOrder, sent);
      assert.equal(await page.run(`clients.${transport}.gaps`), 0);
    });
  }
});
