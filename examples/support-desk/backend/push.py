"""Push notifications. Ringpost decides when one is due; this file decides how it reaches the user."""


async def notify(event: dict):
    """Gets an `unread` event: the newest message that a user has not read, or a finished answer.

    Call Web Push, FCM, APNs or your mail server here. If this raises, Ringpost sends the event again.
    """
    # A deleted message has no body, and an answer may have been stopped before its first word.
    if not event["body"]:
        text = "New activity in your ticket"
    else:
        text = f"{event['from']}: {event['body'][:100]}"
    # !r keeps a user's control characters out of the terminal.
    print(f"push to {event['user']} ({event['count']} unread in {event['stream'].removeprefix('room:')}): {text!r}")
