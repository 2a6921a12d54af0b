"""Decides about each message, edit and reaction of a user, before it is stored or shown to anybody."""

import re

LENGTH_MAX = 2000
# Any run of 13 or more digits, even two dates. With an upper bound, a number before a card would leave its end visible.
CARD_NUMBER = re.compile(r"(?:\d[\s.-]{0,2}){12,}\d")
LINK = re.compile(r"https?://|\bwww\.", re.IGNORECASE)


def check(body: object, role: str) -> dict:
    """A node may ask twice about one message, so the same message must get the same answer."""
    # A client can send any JSON. Behind this check, the page and the assistant can rely on text.
    if not isinstance(body, str) or not body.strip() or len(body) > LENGTH_MAX:
        return {"allow": False, "reason": f"A message is a text of up to {LENGTH_MAX} characters."}
    if role != "agent" and LINK.search(body):
        return {"allow": False, "reason": "Please do not send links."}
    return {"allow": True, "body": CARD_NUMBER.sub("[card number removed]", body)}
