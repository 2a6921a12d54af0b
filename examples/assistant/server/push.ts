import { loadText } from "ringpost/ai/backend";
import type { Backend, WebhookEvent } from "ringpost/backend";

/** Events are delivered at least once, so remember this many recent IDs for deduplication. */
const HANDLED_MAX = 10_000;
const handled = new Set<string>();

/** Notifies a user of an unread message. For a response, the event fires once it is complete. */
export async function push(ringpost: Backend, event: WebhookEvent) {
  if (event.type !== "unread") return;
  // A response may have no text, for example if it only requests an approval.
  const text = (await loadText(ringpost, event)) || "New message";
  if (handled.has(event.id)) return;

  // Call your push provider here, truncating the text to its size limit.
  console.log(`push to ${event.user} in ${event.stream}: ${JSON.stringify(text.slice(0, 1000))}`);

  handled.add(event.id);
  if (handled.size > HANDLED_MAX) handled.delete(handled.values().next().value!);
}
