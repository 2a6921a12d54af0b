// Prints the time to the first token with and without `relay`, against one node on loopback.
//
//     RINGPOST_BIN=path/to/ringpost node scripts/relay-latency.js [samples]
//
// The model responds immediately, and the route is called in-process, so the difference is what
// `relay` adds. The variants alternate, so that both see the same load. Use an idle machine.

import { availableParallelism, loadavg } from "node:os";

import { createUIMessageStreamResponse } from "ai";
import { relay } from "ringpost/ai/backend";
import { createBackend } from "ringpost/backend";

import { adminUrl } from "../test/support/backend.js";
import { Cluster } from "../test/support/cluster.js";
import { withoutCluster } from "../test/support/platform.js";

const SAMPLES = Number(process.argv[2] ?? 300);
const WARM_UP = 20;
const PARTS = [{ type: "text", text: "A sentence of ordinary length. ".repeat(6) }];

const model = () =>
  ReadableStream.from([
    { type: "start", messageId: crypto.randomUUID() },
    { type: "text-start", id: "t" },
    { type: "text-delta", id: "t", delta: "Hello" },
    { type: "text-end", id: "t" },
    { type: "finish" },
  ]);

/** Returns the milliseconds until a route's first token, once its response has ended. */
async function timeToFirstToken(route, json) {
  const startedAt = performance.now();
  const response = await route(JSON.parse(json));
  let elapsedMs;
  for await (const bytes of response.body) {
    if (Buffer.from(bytes).includes("text-delta")) elapsedMs ??= performance.now() - startedAt;
  }
  if (elapsedMs === undefined) throw new Error(`no token, and the status ${response.status}`);
  return elapsedMs;
}

/** Returns the sorted times of both routes, for requests that contain `length` earlier messages. */
async function measure(backend, length) {
  const [room, user] = [`chat-${length}`, "alice"];
  await backend.addMember(room, user, {});
  const history = Array.from({ length }, (_, index) => ({
    id: `m${index}`,
    role: index % 2 ? "assistant" : "user",
    parts: PARTS,
  }));
  for (const { id, role, parts } of history) {
    await backend.send({ from: role === "user" ? user : role, to: { room }, body: { id, parts } });
  }

  const routes = {
    plain: () => createUIMessageStreamResponse({ stream: model() }),
    relayed: (body) => relay(backend, { room, user, body }, model),
  };
  const times = { plain: [], relayed: [] };
  for (let sample = -WARM_UP; sample < SAMPLES; sample += 1) {
    const prompt = { id: crypto.randomUUID(), role: "user", parts: PARTS };
    const json = JSON.stringify({ trigger: "submit-message", messages: [...history, prompt] });
    for (const [name, route] of Object.entries(routes)) {
      const elapsedMs = await timeToFirstToken(route, json);
      if (sample >= 0) times[name].push(elapsedMs);
    }
  }
  for (const list of Object.values(times)) list.sort((one, other) => one - other);
  return times;
}

if (withoutCluster) throw new Error(withoutCluster);
if (!(SAMPLES >= 1)) throw new Error("the number of samples must be positive");
const cluster = await Cluster.start(1);
try {
  const backend = createBackend({ nodes: cluster.nodes.map(adminUrl) });
  const round = (value) => Number(value.toFixed(2));
  const rows = {};
  for (const length of [2, 1000]) {
    const times = await measure(backend, length);
    for (const [name, quantile] of Object.entries({ median: 0.5, p99: 0.99 })) {
      const index = Math.ceil(quantile * SAMPLES) - 1;
      const [plain, relayed] = [times.plain[index], times.relayed[index]];
      rows[`${length} messages, ${name}`] = {
        "without relay (ms)": round(plain),
        "with relay (ms)": round(relayed),
        "added (ms)": round(relayed - plain),
      };
    }
  }
  console.table(rows);
  const [load, cores] = [round(loadavg()[0]), availableParallelism()];
  console.log(`${SAMPLES} samples each, at a load average of ${load} on ${cores} cores`);
  if (load > cores * 0.75) console.log("The machine is busy, so do not trust these figures.");
} finally {
  await cluster.stop();
}
