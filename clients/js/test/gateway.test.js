// Tests the client with a misbehaving gateway or a slow link between it and a real node.

import assert from "node:assert/strict";
import { after, before, describe, it } from "node:test";

import { listen } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { WebSocket, withoutCluster } from "./support/platform.js";
import { Proxy } from "./support/proxy.js";
import { until, within } from "./support/wait.js";

const RESPONSES = [
  ...[400, 401, 403, 404, 407, 511].map((status) => [status, "<h1>Not from this network</h1>"]),
  [200, "<h1>Welcome to the hotel</h1>"],
  [200, '{"url":"/login#top"}'],
  [302, "", "Location: /login\r\n"],
  [403, '{"type":"error","code":"not_allowed","message":"no","retry":false}'],
];

describe("behind a gateway", { skip: withoutCluster }, () => {
  let cluster;
  let gateway;
  before(async () => {
    gateway = await Proxy.start();
    cluster = await Cluster.start(1, [], [gateway]);
  });
  after(() => Promise.all([cluster?.stop(), gateway?.stop()]));

  function open(test, options) {
    const client = listen({ url: gateway.url, user: "ann", backoffFirstMs: 20, ...options });
    test.after(() => client.close());
    return client;
  }

  for (const [status, body, headers = ""] of RESPONSES) {
    it(`the client keeps retrying after the response ${status} ${body}`, async (test) => {
      gateway.respond(`HTTP/1.1 ${status} No\r\n${headers}Connection: close\r\n\r\n${body}`);
      const clients = [true, false].map((followRedirects) => open(test, { followRedirects }));
      const receipts = Promise.all(clients.map((client) => client.send({ user: "ben" }, status)));
      const hasFailed = ({ recorded, state }) => recorded.states.length >= 3 || state === "closed";
      await Promise.race([receipts, until("three attempts fail", () => clients.every(hasFailed))]);
      gateway.respond(undefined);
      await within("the receipts", receipts);
    });
  }

  it("the client reconnects after each standard close code", async (test) => {
    gateway.respond(undefined);
    const client = open(test, { catchUp: false, backoffMaxMs: 20 });
    await within("a welcome", client.ready);
    for (const code of [1000, 1001, 1002, 1003, 1007, 1008, 1009, 1011]) {
      gateway.close(code);
      await until(`close ${code}`, () => client.recorded.states.some(({ error }) => error?.closeCode === code));
      await within("a receipt", client.send({ user: "ben" }, code));
    }
  });

  it("a rejection from the node itself closes the client", async (test) => {
    gateway.respond(undefined);
    class Foreign extends WebSocket {
      constructor(url, protocols) {
        super(url, protocols, { origin: "https://other.example" });
      }
    }
    for (const followRedirects of [true, false]) {
      for (const [code, options] of [
        ["bad_request", { user: "a".repeat(300) }],
        ["unauthorized", { user: undefined, tokenless: true }],
        ["not_allowed", { WebSocket: Foreign }],
      ]) {
        const { ready } = open(test, { followRedirects, ...options });
        await within(code, assert.rejects(ready, { code }));
      }
    }
  });
});

describe("on a slow link", { skip: withoutCluster }, () => {
  it("a large upload, backlog or history page does not trip either side's heartbeat timeout", async (test) => {
    const link = await Proxy.start();
    test.after(() => link.stop());
    const flags = ["--heartbeat-interval", "1s", "--heartbeat-timeout", "1s"];
    const cluster = await Cluster.start(1, flags, [link]);
    test.after(() => cluster.stop());
    const fast = listen({ url: link.url, user: "ben", catchUp: false });
    test.after(() => fast.close());
    await within("a welcome", fast.ready);
    link.bytesPerS = 20_000;
    const slow = listen({ url: link.url, user: "ann", catchUp: false, pongWithinMs: 1_000 });
    test.after(() => slow.close());

    await within("the upload", slow.send({ room: "large" }, "x".repeat(60_000)));
    await within("the page", slow.history("room:large"));
    await within("the join", slow.join("busy"));
    for (let count = 0; count < 20; count += 1) await fast.send({ room: "busy" }, "x".repeat(4_000));
    await until("the backlog", () => slow.recorded.messages.length === 20);
    assert.equal(slow.stats.reconnects, 0);
  });
});
