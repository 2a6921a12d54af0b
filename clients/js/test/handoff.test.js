// Tests `ringpost/handoff` over HTTP. The examples in examples/proxy run it behind real nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as send } from "node:http";
import { buffer } from "node:stream/consumers";
import { describe, it } from "node:test";

import { build } from "esbuild";
import express from "express";
import Fastify from "fastify";
import { createHandoff } from "ringpost/handoff";

const secret = "0123456789abcdef";
const HEADERS = { authorization: `Bearer ${secret}`, "ringpost-key": "room" };

/** Returns a function that calls the route. A header that is `null` is left out. */
async function serve(test, handler) {
  const server = createServer(handler);
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => (server.closeAllConnections(), server.close()));
  const url = `http://127.0.0.1:${server.address().port}/handoff`;
  const call = (method, changes, body) => {
    const headers = Object.entries({ ...HEADERS, ...changes }).filter(([, value]) => value !== null);
    return fetch(url, { method, headers, body });
  };
  return Object.assign(call, { server, url });
}

function inMemory(options) {
  const rooms = new Map();
  const release = (key) => {
    const state = rooms.get(key);
    rooms.delete(key);
    return state;
  };
  return { rooms, handoff: createHandoff({ secret, release, restore: (key, state) => rooms.set(key, state), ...options }) };
}

const FRAMEWORKS = {
  "node:http": (handoff) => handoff,
  Express: (handoff) => express().use(express.json()).all("/handoff", handoff),
  async Fastify(handoff) {
    const app = Fastify();
    app.all("/handoff", { onRequest: (request, reply) => handoff(request.raw, reply.hijack().raw) }, () => {});
    await app.ready();
    return app.routing;
  },
};

describe("the handoff route", () => {
  for (const [name, mount] of Object.entries(FRAMEWORKS)) {
    it(`carries states from empty to over 64 MiB in ${name}`, async (test) => {
      const call = await serve(test, await mount(inMemory().handoff));
      for (const size of [0, 3, 2 ** 26 + 1]) {
        const state = Buffer.alloc(size, "ff00c3", "hex");
        assert.equal((await call("PUT", { "content-type": "application/octet-stream" }, state)).status, 204);
        const response = await call("DELETE");
        assert.equal(response.status, 200);
        assert.equal(response.headers.get("content-length"), String(size));
        assert.equal(response.headers.get("content-type"), "application/octet-stream");
        assert.ok(state.equals(await response.bytes()));
        assert.equal((await call("DELETE")).status, 204);
      }
    });
  }

  it("rejects wrong secrets, methods and keys without calling the app", async (test) => {
    const { rooms, handoff } = inMemory();
    const call = await serve(test, handoff);
    rooms.set("room", "kept");
    for (const method of ["DELETE", "PUT"]) {
      for (const authorization of [null, "Bearer", secret, `Bearer ${secret}0`, "Bearer 0123456789abcdeé"]) {
        assert.equal((await call(method, { authorization })).status, 403);
      }
      assert.equal((await call(method, { "ringpost-key": null })).status, 400);
    }
    assert.equal((await call("GET")).status, 405);
    assert.equal((await call("PUT", { "ringpost-key": "%FF" })).status, 400);
    assert.equal((await call("DELETE", { "ringpost-key": "%FF" })).status, 204);
    assert.deepEqual([...rooms], [["room", "kept"]]);
  });

  it("takes the secret from the environment, and rejects everything without one", async (test) => {
    const call = await serve(test, inMemory({ secret: undefined }).handoff);
    delete process.env.RINGPOST_HANDOFF_SECRET;
    for (const value of ["", " ", `# ${secret}`, `${secret}\n${secret}`, `\ufeff# May\n${secret} # shop\n`]) {
      for (const authorization of [null, "Bearer ", "Bearer undefined", HEADERS.authorization]) {
        assert.equal((await call("DELETE", { authorization })).status, 403);
      }
      process.env.RINGPOST_HANDOFF_SECRET = value;
    }
    assert.equal((await call("DELETE")).status, 204);
  });

  it("decodes the key once, and sends a string as UTF-8", async (test) => {
    const call = await serve(test, createHandoff({ secret, release: async (key) => key }));
    assert.equal(await (await call("DELETE", { "ringpost-key": "caf%C3%A9%2F+%2541" })).text(), "café/+%41");
  });

  it("logs a failure, and responds with 500", async (test) => {
    const log = test.mock.method(console, "error", () => {});
    const fail = () => assert.fail("the database is down");
    const cases = [
      ["DELETE", inMemory({ release: fail }).handoff, /database/],
      ["PUT", inMemory({ restore: async () => fail() }).handoff, /database/],
      ["DELETE", inMemory({ release: () => ({}) }).handoff, /must return/],
      ["PUT", inMemory({ restore: undefined }).handoff, /no restore/],
      ["PUT", (request, response) => buffer(request).then(() => inMemory().handoff(request, response)), /parsers/],
    ];
    for (const [method, handler, reason] of cases) {
      const call = await serve(test, handler);
      assert.equal((await call(method, {}, "state")).status, 500);
      assert.match(log.mock.calls.at(-1).arguments.at(-1).message, reason);
    }
  });

  it("does not restore a truncated state", async (test) => {
    test.mock.method(console, "error", () => {});
    const call = await serve(test, inMemory().handoff);
    const put = send(call.url, { method: "PUT", headers: HEADERS }).on("error", () => {});
    put.write("half");
    await once(call.server, "request");
    put.destroy();
    assert.equal((await call("DELETE")).status, 204);
  });

  it("releases a key only after its restore has finished", async (test) => {
    const { promise, resolve } = Promise.withResolvers();
    const { rooms, handoff } = inMemory({ restore: async (key, state) => (await promise, rooms.set(key, state)) });
    const call = await serve(test, handoff);
    const put = call("PUT", {}, "state");
    await once(call.server, "request");
    const released = call("DELETE");
    await once(call.server, "request");
    assert.equal((await call("DELETE", { "ringpost-key": "other" })).status, 204);
    resolve();
    assert.equal((await put).status, 204);
    assert.equal(await (await released).text(), "state");
  });

  it("cannot be bundled for a browser", async () => {
    const stdin = { contents: 'export * from "ringpost/handoff";', resolveDir: import.meta.dirname };
    const bundle = (platform) => build({ stdin, platform, bundle: true, write: false, logLevel: "silent" });
    await bundle("node");
    await assert.rejects(bundle("browser"), /Could not resolve "ringpost\/handoff"/);
  });
});
