import { loadText } from "ringpost/ai/backend";
import type { Backend, WebhookEvent } from "ringpost/backend";

/** An event may come twice. Beyond this many ids the oldest is forgotten. */
const HANDLED_MAX = 10_000;
const handled = new Set<string>();

/** Tells a user about a message that stays unread. For an answer the event comes once it is complete. */
export async function push(ringpost: Backend, event: WebhookEvent) {
  if (event.type !== "unread") return;
  // An answer may have no text, for example if it only asks for an approval.
  const text = (await loadText(ringpost, event)) || "New message";
  if (handled.has(event.id)) return;

  // Call your provider here, with as much of the text as it takes.
  console.log(`push to ${event.user} in ${event.stream}: ${JSON.stringify(text.slice(0, 1000))}`);

  handled.add(event.id);
  if (handled.size > HANDLED_MAX) handled.delete(handled.values().next().value!);
}
