"""Push notifications. Ringpost decides when one is due; this file decides how it reaches the user."""

from ringpost.webhook_types import UnreadEvent

# Push services take about 4 KB.
TEXT_MAX = 500


async def notify(event: UnreadEvent, title: str):
    """Gets an `unread` event: the newest message that a user has not read, or a finished answer.

    Call Web Push, FCM, APNs or your mail server here. If this raises, Ringpost sends the event again.
    """
    # A message that was deleted while its event waited has no body.
    text = f"{event['from']}: {event['body'][:TEXT_MAX]}" if event["body"] else "New activity"
    # !r keeps a user's control characters out of the terminal.
    print(f"push to {event['user']} ({event['count']} unread in {title!r}): {text!r}")
