"""Checks that a request comes from a node."""

import re
from collections.abc import Iterable, Sequence
from typing import Any, Protocol, cast

from standardwebhooks import Webhook, WebhookVerificationError

from ._error import RingpostError
from .webhook_types import Event, Question


class Headers(Protocol):
    """A `dict`, or the headers of any web framework. The case of their names does not matter."""

    def items(self) -> Iterable[tuple[str, Any]]: ...


def verify_events(body: bytes | str, headers: Headers, secrets: str | Sequence[str]) -> list[Event]:
    """Returns the events of a request to `--webhook-url`. An event may come twice: drop repeats by its `id`.

    Args:
        body: The body as it came, not parsed.
        headers: The headers of the request.
        secrets: The text of `--webhook-secret-file`; several while you replace it.

    Raises:
        RingpostError: `unauthorized` if no secret has signed the request, its time is 5 minutes off, or it has no
            events. Answer with status 401.
        ValueError: A secret is missing, or is not base64.
    """
    return cast(list[Event], verified(body, headers, secrets, "events")["events"])


def verify_question(body: bytes | str, headers: Headers, secrets: str | Sequence[str]) -> Question:
    """Returns the question of a request to `--access-url`. Otherwise like `verify_events`."""
    return cast(Question, verified(body, headers, secrets, "action"))


def verified(body: bytes | str, headers: Headers, secrets: str | Sequence[str], field: str) -> dict[str, Any]:
    texts = [secrets] if isinstance(secrets, str) else secrets
    keys = ["".join(text.split()).removeprefix("whsec_") for text in texts]
    # The decoder skips other characters, and so could make a key of nothing.
    if not keys or not all(re.fullmatch("[A-Za-z0-9+/]+=*", key) for key in keys):
        raise ValueError("the webhook secret is missing, or is not base64")
    # The signature does not cover the URL, so a genuine question could be replayed to the address for events.
    reason = f"it has no `{field}`"
    for webhook in [Webhook(key) for key in keys]:
        try:
            request = webhook.verify(body, {name: str(value) for name, value in headers.items()})
        except (WebhookVerificationError, ValueError) as error:  # A malformed header may cause a ValueError.
            reason = str(error)
        else:
            if isinstance(request, dict) and field in request:
                return request
    raise RingpostError("unauthorized", f"the request is refused: {reason}")
