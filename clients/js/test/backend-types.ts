// Type-level tests for `ringpost/backend`. This file is compiled but never run.

import { type CallbackResponse, type Backend, verifyEvents, verifyCallback } from "../backend.js";

export async function calls(backend: Backend) {
  (await backend.send({ from: "a", to: { room: "r" }, body: 1 })).status satisfies "accepted" | "sent";
  const [receipt] = await backend.send({ from: "a", to: { users: ["b"] }, body: 1 });
  if (receipt.status === "failed") receipt.error.retry satisfies boolean;
  (await backend.getRoomMessages("r", { limit: 1, timeoutMs: 1 })).messages[0].from satisfies string;
  await backend.pipe(async () => new ReadableStream<string>(), { from: "a", to: { room: "r" } });
  await backend.send({ from: "a", to: { room: "r" }, body: 1, session: "s", echo: false });
  // @ts-expect-error: no such parameter
  await backend.getUser("a", { limit: 1 });
  // @ts-expect-error: no such permission
  await backend.addMember("r", "a", { permissions: "w" });
  // @ts-expect-error: a message needs a sender
  await backend.send({ to: "everyone" });
}

export async function posts(request: Request): Promise<CallbackResponse<"call">> {
  const [event] = await verifyEvents(request, "secret");
  if (event.type === "unread") event.mentioned satisfies boolean;
  // @ts-expect-error: not all events have a user
  event.user;
  const callback = await verifyCallback(request, ["new", "old"]);
  if (callback.action === "call") {
    return callback.body ? { result: callback.session } : { error: { code: "a", message: "b" } };
  }
  // @ts-expect-error: this is the response to a different action
  return { allow: true };
}
