"""Moderates every user message, edit and reaction before it is stored or delivered."""

import re

LENGTH_MAX = 2000
# Matches any run of 13 or more digits, even two adjacent dates. With an upper bound, digits just
# before a card number would leave its last digits visible.
CARD_NUMBER = re.compile(r"(?:\d[\s.-]{0,2}){12,}\d")
LINK = re.compile(r"https?://|\bwww\.", re.IGNORECASE)


def check(body: object, role: str) -> dict:
    """Returns the verdict. It must be deterministic, because a node may check a message twice."""
    # Clients can send any JSON. This check lets the web app and the assistant assume a string.
    if not isinstance(body, str) or not body.strip() or len(body) > LENGTH_MAX:
        return {"allow": False, "reason": f"A message must be text of up to {LENGTH_MAX} characters."}
    if role != "agent" and LINK.search(body):
        return {"allow": False, "reason": "Please do not send links."}
    return {"allow": True, "body": CARD_NUMBER.sub("[card number removed]", body)}
