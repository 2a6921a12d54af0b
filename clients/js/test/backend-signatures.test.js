// Tests token signing and the verification of webhooks and callbacks in `ringpost/backend`.

import assert from "node:assert/strict";
import { createHmac, generateKeyPairSync, randomBytes } from "node:crypto";
import { cpSync, readFileSync } from "node:fs";
import { it } from "node:test";
import esbuild from "esbuild";

import { createBackend, signToken, verifyEvents, verifyCallback } from "ringpost/backend";
import { adminUrl, backendOf, bodiesIn, folderWith, serve } from "./support/backend.js";
import { listen } from "./support/clients.js";
import { Cluster } from "./support/cluster.js";
import { withoutCluster } from "./support/platform.js";
import { until, within } from "./support/wait.js";

const [secret, other] = [randomBytes(64).toString("base64"), randomBytes(32).toString("base64")];
const events = [{ type: "unread", body: "😀" }];

function signed(value, ageS = 0) {
  const [body, time] = [JSON.stringify(value), `${Math.floor(Date.now() / 1000) - ageS}`];
  const mac = createHmac("sha256", Buffer.from(secret, "base64")).update(`m.${time}.${body}`).digest("base64");
  return { body, headers: { "Webhook-Id": "m", "webhook-timestamp": time, "webhook-signature": `v1,${mac}` } };
}

it("a node accepts signed tokens, and its webhooks and callbacks pass verification", { skip: withoutCluster }, async (test) => {
  const { publicKey, privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const files = {
    jwt: `${other} \n`,
    pem: publicKey.export({ type: "spki", format: "pem" }),
    hook: `whsec_${secret.slice(0, 64)}\n${secret.slice(64, -2)}\n`,
  };
  const received = [];
  const receiver = await serve(test, async (request, response) => {
    if (request.url === "/ask") response.write(JSON.stringify({ result: await verifyCallback(request, files.hook) }));
    else received.push(...(await verifyEvents(request, [other, files.hook])));
    response.end();
  });
  const [folder, url] = [folderWith(files), adminUrl(receiver)];
  const flags = [
    ...["--jwt-secret-file", `${folder}/jwt`, "--jwt-keys", `${folder}/pem`, "--webhook-secret-file", `${folder}/hook`],
    ...["--webhook-url", url, "--webhook-events", "message", "--access-url", `${url}/ask`, "--access-timeout", "10s"],
  ];
  const cluster = await Cluster.start(1, flags, [], () => "");
  test.after(() => cluster.stop());

  const pem = privateKey.export({ type: "pkcs8", format: "pem" });
  for (const [key, options, seconds] of [[files.jwt, undefined, 3600], [pem, { alg: "ES256", expiresInS: 600 }, 600]]) {
    const token = await signToken({ sub: "ann", plan: "pro" }, key, options);
    const client = listen({ url: cluster.nodes[0].url, token });
    const { user, body, claims } = await within("a result", client.call("echo", "😀")).finally(() => client.close());
    assert.deepEqual([user, body, claims.plan, claims.exp - claims.iat], ["ann", "😀", "pro", seconds]);
  }
  await assert.rejects(signToken({ sub: undefined }, files.jwt), { code: "bad_request" });
  for (const key of [undefined, "short", pem]) {
    await assert.rejects(signToken({ sub: "a" }, key), { code: "bad_request" });
  }

  const body = "😀".repeat(16_000);
  await backendOf(cluster.nodes).send({ from: "shop", to: { room: "r" }, body });
  assert.equal((await until("the event", () => received[0])).body, body);
});

/** The ways to save a secret, as in the tests of src/base/util/key_file.rs. */
const filesOf = (text) => [
  `\n \t ${text} \r\n\r\n`,
  `\ufeff# generated\n\ufeff${text}\n`,
  `  # indented\n#retired\n${text}\n####\n`,
  `${text} # production # since May\r\n`,
  `# cl\ufffd in Latin-1\n${text}\t#production`,
];

it("a token is signed with the secret that a node reads from the file", async () => {
  const text = `a#b ${other}`;
  const raw = ` \0\n# ${other}`;
  for (const [file, key] of [...filesOf(text).map((file) => [file, text]), [`${raw}\n`, raw]]) {
    const [header, claims, mac] = (await signToken({ sub: "a" }, file)).split(".");
    assert.equal(mac, createHmac("sha256", key).update(`${header}.${claims}`).digest("base64url"));
  }
  for (const file of [`# ${other}`, `short # ${other}`, `${other}\n${other}`]) {
    await assert.rejects(signToken({ sub: "a" }, file), { code: "bad_request" });
  }
  const pem = generateKeyPairSync("ed25519").privateKey.export({ type: "pkcs8", format: "pem" });
  assert.match(await signToken({ sub: "a" }, `\ufeff# May\n${pem}`, { alg: "EdDSA" }), /^ey/);
});

it("a request is verified with the secret that a node reads from the file", async () => {
  const wrapped = [64, 76].map((width) => `whsec_${secret.slice(0, width)}\n${secret.slice(width)}`);
  for (const file of [secret, ...wrapped].flatMap(filesOf)) {
    assert.deepEqual(await verifyEvents(signed({ events }), file), events);
  }
  for (const file of [`# ${secret}`, "AAAA\nAAAA", `${"A".repeat(64)}\n`.repeat(2)]) {
    await assert.rejects(verifyEvents(signed({ events }), file), { code: "bad_request" });
  }
});

it("the first API key of a file is sent, without its scope", async () => {
  const fetch = async (_, { headers }) => Response.json(new Headers(headers).get("authorization"));
  const backendWith = (apiKey) => createBackend({ nodes: "http://127.0.0.1:7201", apiKey, fetch });
  for (const file of ["a#b", "a#b read-only\nsecond"].flatMap(filesOf)) {
    assert.equal(await backendWith(file).cluster(), "Bearer a#b");
  }
  assert.throws(() => backendWith("# retired"), { code: "bad_request" });
});

it("every supported request representation can be verified", async () => {
  const { headers, body } = signed({ events });
  const bytewise = ReadableStream.from([...Buffer.from(body)].map((byte) => Uint8Array.of(byte)));
  const request = new Request("http://a", { method: "POST", headers, body: bytewise, duplex: "half" });
  const bodies = [body, Buffer.from(body), new TextEncoder().encode(body).buffer, ReadableStream.from([body])];
  for (const form of [request, ...bodies.map((body) => ({ headers, body }))]) {
    assert.deepEqual(await verifyEvents(form, secret), events);
  }
});

it("forged, expired, unbounded, truncated and wrong-kind requests are rejected", async () => {
  const good = signed({ events });
  const endless = new ReadableStream({ pull: (controller) => controller.enqueue(new Uint8Array(1 << 20)) });
  const broken = new ReadableStream({ pull: (controller) => controller.error(new Error("aborted")) });
  const changed = [{ body: '{"events":[]}' }, { headers: {} }, { body: null }, { body: endless }, { body: broken }];
  for (const bad of [...changed, signed({ events }, 400), signed({ action: "join" })]) {
    await assert.rejects(verifyEvents({ ...good, ...bad }, secret), { code: "unauthorized" });
  }
  await assert.rejects(verifyEvents(good, other), { code: "unauthorized" });
  await assert.rejects(verifyCallback(good, secret), { code: "unauthorized" });
});

it("a missing secret and an already parsed body are distinguished from a forgery", async () => {
  for (const secrets of [undefined, "", "whsec_", [], "not base64!"]) {
    await assert.rejects(verifyEvents(signed({ events }), secrets), { code: "bad_request" });
  }
  await assert.rejects(verifyEvents({ ...signed({ events }), body: { events } }, secret), /JSON parser/);
});

it("without its optional dependencies, the library loads, bundles and says what to install", async () => {
  const folder = folderWith({ "package.json": '{"type":"module"}' });
  cpSync(new URL("../src", import.meta.url), folder, { recursive: true });
  const [entry, outfile] = [`${folder}/backend/index.js`, `${folder}/bundle.js`];
  await esbuild.build({ entryPoints: [entry], bundle: true, format: "esm", outfile });
  for (const library of [await import(entry), await import(outfile)]) {
    await assert.rejects(library.signToken({ sub: "a" }, secret), /npm install jose/);
    await assert.rejects(library.verifyEvents(signed({ events }), secret), /npm install standardwebhooks/);
  }
});

it("the examples in the reference docs work", { skip: withoutCluster }, async (test) => {
  const cluster = await Cluster.start(1);
  test.after(() => cluster.stop());
  const page = readFileSync(new URL("../../../docs/reference/backend-libraries.md", import.meta.url), "utf8")
    .replaceAll(/127\.0\.0\.1:720\d/g, cluster.nodes[0].adminAddress)
    .replaceAll("ringpost/backend", import.meta.resolve("ringpost/backend"));
  const blocks = [...page.matchAll(/```js file=(\S+)\n(.*?)```/gs)];
  const folder = folderWith(Object.fromEntries(blocks.map(([, name, code]) => [name, code])));
  assert.equal((await import(`${folder}/answer.mjs`)).ended, "done");
  assert.deepEqual(await bodiesIn(backendOf(cluster.nodes), "ticket:42"), ["Thank you!", "It arrives today."]);

  Object.assign(process.env, { JWT_SECRET: other, WEBHOOK_SECRET: secret });
  const routes = await import(`${folder}/routes.mjs`);
  assert.match(await routes.token("ann"), /^ey/);
  assert.ok((await routes.webhook(signed({ events: [{ type: "gap" }] }))).ok);
  assert.ok((await (await routes.access(signed({ action: "join", room: "lobby" }))).json()).allow);
});
