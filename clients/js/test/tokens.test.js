// Tests the client against a cluster that requires tokens.

import assert from "node:assert/strict";
import { createHmac, randomBytes } from "node:crypto";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import { after, afterEach, before, describe, it } from "node:test";

import { bodies, listen } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

const SECRET = randomBytes(32).toString("hex");
const noFetch = () => Promise.reject(new TypeError("no such thing"));

/** Signs a token that allows `user` to send messages to itself. */
function tokenOf(user, seconds = 3600, secret = SECRET) {
  const part = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const exp = Math.floor(Date.now() / 1000) + seconds;
  const signed = `${part({ alg: "HS256", typ: "JWT" })}.${part({ sub: user, exp, users: { "{user}": "rw" } })}`;
  return `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
}

const hasElapsed = (seconds, since) => Date.now() > since + seconds * 1000;

describe("with tokens", { skip: withoutCluster }, () => {
  /** @type {Cluster} */
  let cluster;
  let folder;
  // A login callback that uses the cookie as the user ID.
  const backend = createServer(async (request, response) => {
    const { headers } = await json(request);
    response.end(JSON.stringify({ allow: true, claims: { sub: headers.cookie } }));
  });
  const clients = [];

  before(async () => {
    folder = await mkdtemp(join(tmpdir(), "ringpost-tokens-"));
    const file = join(folder, "secret");
    await writeFile(file, SECRET, { mode: 0o600 });
    const flags = ["--jwt-secret-file", file, "--token-warning", "5s", "--jwt-leeway", "0s"];
    await new Promise((resolve) => backend.listen(0, "127.0.0.1", resolve));
    flags.push("--login-headers", "cookie", "--anonymous", "--webhook-secret-file", file);
    flags.push("--allowed-origins", "http://127.0.0.1:*");
    flags.push("--access-url", `http://127.0.0.1:${backend.address().port}/`);
    // The long suspicion timeout keeps a slow node from being declared dead on a busy machine.
    cluster = await Cluster.start(3, [...flags, "--suspicion-timeout", "20s"], [], tokenOf);
  });
  afterEach(async () => {
    await Promise.all(clients.splice(0).map((client) => client.close()));
  });
  after(async () => {
    await cluster?.stop();
    backend.close();
    if (folder) await rm(folder, { recursive: true });
  });

  function newClient(options) {
    const client = listen({ url: cluster.nodes[0].url, ...options });
    clients.push(client);
    return client;
  }

  it("a client with a valid token finds its owner with /locate and with a redirect", async () => {
    const [, second, third] = cluster.nodes;
    for (const [owner, fetch, redirects] of [[second, undefined, 0], [third, noFetch, 1]]) {
      const user = await cluster.userOf(owner, "good");
      const client = newClient({ token: tokenOf(user), fetch });
      await within("a welcome", client.ready);
      assert.deepEqual([client.node, client.stats.redirects], [owner.id, redirects]);
      assert.equal((await client.send({ user }, "to myself")).status, "accepted");
      await until("the message arrives", () => bodies(client).includes("to myself"));
    }
  });

  it("a tokenless client sends its cookie to /locate, or is anonymous and not redirected", async () => {
    const [first, second] = cluster.nodes;
    const cookie = await cluster.userOf(second, "cookie");
    const asBrowser = (url, init) => fetch(url, { ...init, headers: init.credentials === "include" ? { cookie } : {} });
    const [user, anonymous] = [newClient({ tokenless: true, fetch: asBrowser }), newClient({ tokenless: true })];
    await within("the welcomes", Promise.all([user.ready, anonymous.ready]));
    assert.deepEqual([user.node, anonymous.node], [second.id, first.id]);
    await assert.rejects(anonymous.join("lobby"), { code: "not_allowed", message: /anonymous/ });
  });

  it("a rejected token closes the client", async () => {
    const bad = tokenOf("mallory", 3600, "another secret, which is long enough");
    for (const options of [{}, { fetch: noFetch }, { followRedirects: false }]) {
      await within("the client closes", assert.rejects(newClient({ token: bad, ...options }).ready, { code: "unauthorized" }));
    }
    const foreign = newClient({ token: tokenOf("mallory"), user: "alice" });
    await within("the client closes", assert.rejects(foreign.ready, { code: "not_allowed" }));
  });

  it("a token is replaced before it expires, on the same connection", async () => {
    const user = await cluster.userOf(cluster.nodes[2], "expiring");
    const reasons = [];
    const startedAt = Date.now();
    const client = newClient({ token: ({ reason }) => tokenOf(user, reasons.push(reason) === 1 ? 8 : 3600) });
    let warnings = 0;
    client.on("token_expiring", () => (warnings += 1));
    await within("a welcome", client.ready);
    await until("a warning", () => warnings === 1);
    await until("the first token has expired", () => hasElapsed(9, startedAt));
    assert.equal((await client.send({ user }, "still there")).status, "accepted");
    assert.deepEqual(reasons, ["connect", "expiring"]);
    assert.deepEqual([client.recorded.states.length, client.stats.reconnects, client.recorded.errors], [1, 0, []]);
  });

  it("a client whose token has expired reconnects with a new one", async () => {
    const user = await cluster.userOf(cluster.nodes[1], "expired");
    const reasons = [];
    const token = ({ reason }) => {
      reasons.push(reason);
      if (reason === "expiring") throw new Error("not now");
      return tokenOf(user, reason === "connect" ? 8 : 3600);
    };
    const client = newClient({ token });
    await within("a welcome", client.ready);
    await until("the client reconnects", () => client.stats.reconnects === 1);
    const attempts = reasons.filter((reason) => reason === "expiring").length;
    assert.ok(attempts > 1, "the client retries while the old token is valid");
    assert.deepEqual(reasons, ["connect", ...Array(attempts).fill("expiring"), "rejected"]);
    // The node reports the reason before it closes the connection.
    assert.deepEqual(client.recorded.errors.map(({ code }) => code), [...Array(attempts).fill("no_token"), "not_allowed"]);
    const [, { error }, { recovered }] = client.recorded.states;
    assert.deepEqual([error.code, error.closeCode, recovered], ["unauthorized", 4501, true]);
  });

  it("a client keeps its valid token if the application supplies an invalid one", async () => {
    const user = await cluster.userOf(cluster.nodes[0], "auth");
    const client = newClient({ token: tokenOf(user) });
    await within("a welcome", client.ready);
    await within("a receipt", assert.rejects(client.auth(tokenOf("mallory")), { code: "not_allowed", definite: true }));
    assert.equal((await client.auth(tokenOf(user))).status, "accepted");
    assert.equal(client.state, "connected");
  });
});
