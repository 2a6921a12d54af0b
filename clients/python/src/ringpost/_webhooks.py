"""Verifies the signatures on webhook and callback requests from nodes."""

import re
from collections.abc import Iterable, Sequence
from typing import Any, Protocol, cast

from standardwebhooks import Webhook, WebhookVerificationError

from ._error import RingpostError
from ._secrets import secrets_of
from .webhook_types import Callback, Event


class Headers(Protocol):
    """A `dict`, or any web framework's headers object. Names are case-insensitive."""

    def items(self) -> Iterable[tuple[str, Any]]: ...


def verify_events(body: bytes | str, headers: Headers, secrets: str | Sequence[str]) -> list[Event]:
    """Verifies a request to `--webhook-url`, and returns its events.

    Events are delivered at least once, so deduplicate them by `id`.

    Args:
        body: The raw, unparsed request body.
        headers: The request headers.
        secrets: The contents of `--webhook-secret-file`. Pass several during a rotation.

    Raises:
        RingpostError: `unauthorized` if the signature matches no secret, the timestamp is off by
            more than 5 minutes, or the body has no `events` field. Respond with status 401.
        ValueError: A secret is missing or is not base64, or one string has several.
    """
    return cast(list[Event], verify_request(body, headers, secrets, "events")["events"])


def verify_callback(body: bytes | str, headers: Headers, secrets: str | Sequence[str]) -> Callback:
    """Verifies a callback request to `--access-url`, and returns its parsed body.

    The arguments and exceptions are the same as for `verify_events`.
    """
    return cast(Callback, verify_request(body, headers, secrets, "action"))


def webhook_key_of(file: str) -> str:
    """Returns a file's secret. Several lines are one only if wrapped as `openssl` or `base64` does it."""
    *full, last = "\n".join(secrets_of(file)).removeprefix("whsec_").split("\n")
    if full and not any(len(last) < width and all(len(line) == width for line in full) for width in (64, 76)):
        raise ValueError("a webhook secret has a second secret after it: pass several as a list")
    return "".join(full) + last


def verify_request(body: bytes | str, headers: Headers, secrets: str | Sequence[str], field: str) -> dict[str, Any]:
    texts = [secrets] if isinstance(secrets, str) else secrets
    keys = [webhook_key_of(text) for text in texts]
    # The base64 decoder skips invalid characters, so a malformed secret could produce an empty key.
    if not keys or not all(re.fullmatch("[A-Za-z0-9+/]+=*", key) for key in keys):
        raise ValueError("the webhook secret is missing, or is not base64")
    # The signature does not cover the URL, so a genuine callback could be replayed to the webhook
    # endpoint. Requiring `field` tells the two kinds of request apart.
    reason = f"the `{field}` field is missing"
    for webhook in [Webhook(key) for key in keys]:
        try:
            request = webhook.verify(body, {name: str(value) for name, value in headers.items()})
        except (WebhookVerificationError, ValueError) as error:  # A malformed header may cause a ValueError.
            reason = str(error)
        else:
            if isinstance(request, dict) and field in request:
                return request
    raise RingpostError("unauthorized", f"the request was rejected: {reason}")
