"""Push notifications. Ringpost decides when to send one, and this module delivers it."""

from ringpost.webhook_types import UnreadEvent

from .bodies import text_of

# Push services limit payloads to about 4 KB.
TEXT_MAX = 500


async def notify(event: UnreadEvent, title: str):
    """Handles an `unread` event, which carries the newest unread message or a finished response.

    Call Web Push, FCM, APNs or your mail server here. If this raises, Ringpost redelivers the
    event.
    """
    # The body is missing if the message was deleted while the event was queued.
    body = text_of(event["body"])
    text = f"{event['from']}: {body[:TEXT_MAX]}" if body else "New activity"
    # `!r` escapes control characters in user text before it reaches the terminal.
    print(f"push to {event['user']} ({event['count']} unread in {title!r}): {text!r}")
