"""Push notifications. Ringpost decides when one is due; this file decides how it reaches the user."""

# Push services take about 4 KB.
TEXT_MAX = 500


async def notify(event: dict, title: str):
    """Gets an `unread` event: the newest message that a user has not read, or a finished answer.

    Call Web Push, FCM, APNs or your mail server here. If this raises, Ringpost sends the event again.
    """
    # A deleted message has no body, and an answer may have been stopped before its first word.
    text = f"{event['from']}: {event['body'][:TEXT_MAX]}" if event["body"] else "New activity"
    # !r keeps a user's control characters out of the terminal.
    print(f"push to {event['user']} ({event['count']} unread in {title!r}): {text!r}")
