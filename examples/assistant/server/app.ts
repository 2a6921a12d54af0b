// The backend's HTTP routes. It needs no database, because Ringpost stores the chats.

import type { LanguageModel } from "ai";
import { Hono } from "hono";
import { bodyLimit } from "hono/body-limit";
import { csrf } from "hono/csrf";
import { HTTPException } from "hono/http-exception";
import { type Backend, signToken, verifyEvents } from "ringpost/backend";

import { handleTurn } from "./chat.ts";
import { type Account, accountOf, logIn } from "./login.ts";
import { push } from "./push.ts";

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
  app.use("/api/*", csrf(), bodyLimit({ maxSize: 256 * 1024 }));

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

  app.post("/hooks/events", async (context) => {
    const events = await verifyEvents(context.req.raw, webhookSecret).catch((cause) => {
      throw new HTTPException(401, { cause });
    });
    for (const event of events) await push(ringpost, event);
    return context.body(null, 204);
  });

  return app;
}
