"""A fake language model with canned responses, so the example needs no API key or network."""

import asyncio
import re
from collections.abc import AsyncIterator

RESPONSES = {
    "parcel|order|deliver|ship": (
        "Parcels leave our warehouse within one working day, and most arrive two days later. If yours is late:\n\n"
        "1. Look up the tracking number in your confirmation email. It may take a day to show the first scan.\n"
        "2. Check your mailbox for a card. The driver may have left the parcel with a neighbor, or at a shop "
        "nearby, where it will be held for seven days.\n"
        "3. If nothing has moved for five days, let us know here and we will resend your order free of charge."
    ),
    "refund|return|money": (
        "You can return anything within 30 days. Use the label that came in the box, and keep the receipt from the "
        "post office. You will get your refund about three days after the box reaches us."
    ),
}
FALLBACK = "I can help with parcels and refunds. For anything else, please talk to a person."


async def generate(messages: list[dict]) -> AsyncIterator[str]:
    """Yields the response in chunks.

    `messages` is a list of `{"role": "user" or "assistant", "content": …}`, oldest first.
    """
    question = next((message["content"] for message in reversed(messages) if message["role"] == "user"), "")
    response = next((text for topic, text in RESPONSES.items() if re.search(topic, question.lower())), FALLBACK)
    for word in re.findall(r"\s*\S+", response):
        await asyncio.sleep(0.08)
        yield word
