// Runs the example locally: three nodes, the backend, and Vite for the frontend.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";

import { getRequestListener } from "@hono/node-server";
import { createBackend } from "ringpost/backend";
import { createServer as createVite } from "vite";

import { createApp } from "../server/app.ts";
import { accounts } from "../server/login.ts";
import { chooseModel } from "../server/model.ts";
import { startCluster, stopCluster } from "./cluster.ts";

async function start() {
  const model = chooseModel();
  const server = createServer().listen(Number(process.env.PORT ?? 8091), "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  // Browsers keep separate cookies for these two hosts, so one browser can be logged in as both a
  // customer and an agent.
  const origins = { customer: `http://127.0.0.1:${port}`, agent: `http://localhost:${port}` };

  const { adminUrls, apiKey, ...settings } = await startCluster([
    `--webhook-url=${origins.customer}/hooks/events`,
    `--allowed-origins=${Object.values(origins)}`,
  ]);
  const ringpost = createBackend({ nodes: adminUrls, apiKey });
  await ringpost.readyz({ timeoutMs: 120_000 });

  const backend = getRequestListener(createApp({ ringpost, model, ...settings }).fetch);
  const vite = await createVite({ server: { middlewareMode: true, hmr: { server } }, clearScreen: false });
  server.on("request", (request, response) => {
    const handle = /^\/(api|hooks)\//.test(request.url!) ? backend : vite.middlewares;
    handle(request, response);
  });

  console.log(`The model is ${model.modelId}. Open a link to log in:\n`);
  for (const [key, { user, role }] of accounts) {
    console.log(`  ${user.padEnd(6)} ${role.padEnd(9)} ${origins[role]}/api/login/${key}`);
  }
  console.log("\nReady. Push notifications appear below. Press Ctrl-C to stop.");
}

// npm forwards Ctrl-C, so the signal can arrive twice.
let stopping: Promise<void> | undefined;
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(signal, () => (stopping ??= stopCluster().then(() => process.exit())));
}
await start().catch((error) => {
  console.error(error.code === "EADDRINUSE" ? `${error.message}. Set PORT to use another port.` : error.message);
  process.exit(1);
});
