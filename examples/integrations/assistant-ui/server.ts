import { readFileSync } from "node:fs";
import type { Server } from "node:http";
import { join } from "node:path";

import { serve } from "@hono/node-server";
import { buildSync } from "esbuild";
import { Hono } from "hono";
import { signToken } from "ringpost/backend";

import { handleChat } from "./chat.ts";
import { responses, ringpost, urls } from "./ringpost.ts";

/** Replace this with your login. */
const currentUser = (_request: Request) => "alice";

const PAGE = readFileSync(join(import.meta.dirname, "index.html"), "utf8");
const entryPoints = [join(import.meta.dirname, "page.tsx")];
const bundling = { entryPoints, bundle: true, minify: true, format: "esm" } as const;
const [script] = buildSync({ ...bundling, write: false }).outputFiles;

const app = new Hono();
app.get("/", (context) => {
  if (!context.req.query("chat")) return context.redirect(`/?chat=${crypto.randomUUID()}`);
  return context.html(PAGE);
});
app.get("/page.js", (context) => {
  return context.body(script.text, 200, { "content-type": "text/javascript" });
});
app.post("/api/chat", (context) => handleChat(context.req.raw, currentUser(context.req.raw)));

// With more than one user, check here and in the chat route that the chat belongs to the user.
app.put("/api/chats/:id", async (context) => {
  const [id, user] = [context.req.param("id"), currentUser(context.req.raw)];
  await ringpost.addMember(id, user, undefined, { timeoutMs: 2000 }).catch(console.error);
  return context.json({ user, urls });
});

app.post("/api/token", async (context) => {
  const sub = currentUser(context.req.raw);
  return context.text(await signToken({ sub }, process.env.JWT_SECRET!));
});

const options = { fetch: app.fetch, hostname: "127.0.0.1", port: Number(process.env.PORT ?? 3000) };
const server = serve(options, ({ port }) => console.log(`http://127.0.0.1:${port}`)) as Server;

process.once("SIGTERM", () => {
  // Otherwise each connection would stay open for the keep-alive timeout after its last response.
  setInterval(() => server.closeIdleConnections(), 100);
  server.close(async () => {
    await Promise.all(responses);
    process.exit();
  });
});
