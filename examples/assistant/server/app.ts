// The backend's HTTP routes. It needs no database, because Ringpost stores the chats.

import type { LanguageModel } from "ai";
import { Hono } from "hono";
import { bodyLimit } from "hono/body-limit";
import { csrf } from "hono/csrf";
import { HTTPException } from "hono/http-exception";
import { type Backend, signToken, verifyEvents } from "ringpost/backend";
import { z } from "zod";

import { handleTurn } from "./chat.ts";
import { type Account, accountOf, closeAccount, logIn } from "./login.ts";
import { push } from "./push.ts";
import { eraseUserAndChats, renameChat, requireOwner } from "./rooms.ts";

/**
 * The AI SDK sends every message on the page with each turn. A page starts with up to 25 responses,
 * of at most 512 KiB each.
 */
const BODY_BYTES_MAX = 16 * 1024 * 1024;

const Rename = z.object({ title: z.string().trim().min(1) });

export type Session = Account & { clientUrls: string[] };

interface Settings {
  ringpost: Backend;
  model: LanguageModel;
  /** Node URLs for browsers. */
  clientUrls: string[];
  jwtSecret: string;
  webhookSecret: string;
}

export function createApp({ ringpost, model, clientUrls, jwtSecret, webhookSecret }: Settings) {
  const app = new Hono();
  app.use("/api/*", csrf(), bodyLimit({ maxSize: BODY_BYTES_MAX }));

  app.get("/api/login/:key", (context) => logIn(context, context.req.param("key")));
  app.get("/api/session", (context) => context.json({ ...accountOf(context), clientUrls } satisfies Session));

  // The token grants no permissions: those come from room memberships. Tokens cannot be revoked, so
  // keep them short-lived.
  app.post("/api/token", async (context) => {
    return context.text(await signToken({ sub: accountOf(context).user }, jwtSecret, { expiresInS: 300 }));
  });

  app.post("/api/chat", async (context) => {
    const { user } = accountOf(context);
    return handleTurn(ringpost, model, user, await context.req.json().catch(() => undefined));
  });

  app.patch("/api/chats/:room", async (context) => {
    const room = context.req.param("room");
    requireOwner(room, accountOf(context).user);
    const body = Rename.safeParse(await context.req.json().catch(() => undefined)).data;
    if (!body) return context.text("The title must not be empty.", 400);
    await renameChat(ringpost, room, body.title);
    return context.body(null, 204);
  });

  // Erasing the room also aborts a response in progress, and removes the chat from every device.
  app.delete("/api/chats/:room", async (context) => {
    const room = context.req.param("room");
    requireOwner(room, accountOf(context).user);
    await ringpost.eraseRoom(room);
    return context.body(null, 204);
  });

  app.delete("/api/account", async (context) => {
    await closeAccount(context, (user) => eraseUserAndChats(ringpost, user));
    return context.body(null, 204);
  });

  app.post("/hooks/events", async (context) => {
    const events = await verifyEvents(context.req.raw, webhookSecret).catch((cause) => {
      throw new HTTPException(401, { cause });
    });
    for (const event of events) await push(ringpost, event);
    return context.body(null, 204);
  });

  return app;
}
