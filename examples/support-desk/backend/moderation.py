"""Moderates every user message, edit and reaction before it is stored or delivered."""

import re

from .cards import remove_card_numbers

LENGTH_MAX = 2000
LINK = re.compile(r"https?://|\bwww\.", re.IGNORECASE)


def check(body: object, role: str) -> dict:
    """Returns the verdict. It must be deterministic, because a node may check a message twice."""
    # Clients can send any JSON, in which a link or a card number could hide from the checks below.
    if not isinstance(body, str) or len(body) > LENGTH_MAX:
        return {"allow": False, "reason": f"A message must be text of up to {LENGTH_MAX} characters."}
    if not body.strip():
        return {"allow": False, "reason": "Please enter some text."}
    if role != "agent" and LINK.search(body):
        return {"allow": False, "reason": "Please do not send links."}
    return {"allow": True, "body": remove_card_numbers(body)}
