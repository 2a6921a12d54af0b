"""Retry policy: what to retry, how long to back off, and how to keep a batch in order."""

import random
import time
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, cast

from ._error import RingpostError, from_json
from ._http import encode
from .types import FailedReceipt, Receipt

# `offline` and `inbox_full` also have `retry` set, but are not retried here: they last until the
# user reconnects, which may take days.
RETRYABLE_CODES = ("unreachable", "unknown", "rate_limited")
BACKOFF_FIRST_S = 0.05
BACKOFF_MAX_S = 1.0
# An attempt with less time than this would probably be cut short, turning a definite failure into
# `unknown`.
ATTEMPT_MIN_S = 0.1
# Matches the node's limit for one request.
MESSAGES_MAX = 1000
# A larger batch takes several requests. This is nginx's default limit, and below a node's.
REQUEST_BYTES_MAX = 1024 * 1024
HELD_BACK = "not sent, because an earlier message to this recipient must be retried"

# Avoid the global generator: workers share its state if they are forked from C or use the same
# seed.
jitter = random.SystemRandom().uniform


def new_id() -> str:
    return uuid.uuid4().hex


class Deadline:
    """Tracks the deadline and backoff of one call across its retries."""

    def __init__(self, timeout_s: float) -> None:
        self._end = time.monotonic() + timeout_s
        self._backoff_s = BACKOFF_FIRST_S

    @property
    def remaining_s(self) -> float:
        return max(self._end - time.monotonic(), 0)

    def next_backoff_s(self, retry_after_s: float) -> float | None:
        """Returns the delay before the next retry, or `None` if the deadline is too close."""
        # Jitter keeps calls that were rejected together from retrying together.
        backoff_s = max(retry_after_s * jitter(1, 1.5), self._backoff_s * jitter(0.5, 1))
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        return backoff_s if backoff_s + ATTEMPT_MIN_S < self.remaining_s else None


@dataclass
class Outgoing:
    """A message to one recipient, and its latest result. A settled message is not retried."""

    message: dict[str, Any]
    result: Receipt | RingpostError
    is_settled: bool = False

    def __post_init__(self) -> None:
        # Encode now, so that an invalid message raises before any other of its batch is sent.
        self.json = encode(self.message)
        # This key does not depend on Python types, such as enums.
        to = self.message["to"]
        self.recipient = encode([to.get("user"), to.get("room")] if isinstance(to, Mapping) else to)

    def record(self, receipt: Receipt | FailedReceipt) -> None:
        if receipt["status"] == "failed":
            self.fail(from_json(receipt["error"]))
        else:
            self.result, self.is_settled = receipt, True

    def fail(self, error: RingpostError) -> None:
        if isinstance(self.result, RingpostError) and not self.result.definite:
            error.definite = False
        # Nodes do not deduplicate transient messages, so a retry could deliver one twice.
        self.is_settled = error.code not in RETRYABLE_CODES or (self.message.get("qos") == 0 and not error.definite)
        # Retrying would defeat a user's rate limit. Unlike an overload, it names no delay.
        if self.message.get("as_user") and error.code == "rate_limited" and not error.retry_after_s:
            self.is_settled = True
        self.result = error

    def receipt(self) -> Receipt | FailedReceipt:
        if not isinstance(error := self.result, RingpostError):
            return error
        # Receipts have no `definite` field, so `unknown` signals that an attempt may have
        # succeeded.
        fields = {"code": error.code if error.definite else "unknown", "message": error.message, "retry": error.retry}
        if error.state:
            fields["state"] = error.state
        if error.retry_after_s:
            fields["retry_after_ms"] = round(error.retry_after_s * 1000)
        return cast(FailedReceipt, {"type": "receipt", "id": self.message["id"], "status": "failed", "error": fields})


def errors_of(outgoing: list[Outgoing]) -> list[RingpostError]:
    return [entry.result for entry in outgoing if isinstance(entry.result, RingpostError)]


def users_of(message: Mapping[str, Any]) -> list[str] | None:
    """Returns the recipients of a multi-user message. The node validates any other `to`."""
    match message.get("to"):
        case {"users": [*users], **others} if not others:
            return users
    return None


def expand(messages: Iterable[Mapping[str, Any]]) -> list[Outgoing]:
    """Assigns missing IDs, and splits multi-user messages so that each can be retried alone."""
    outgoing = []
    for message in messages:
        id, users = new_id(), users_of(message)
        for to in [message.get("to")] if users is None else [{"user": user} for user in users]:
            unsent = RingpostError("unreachable", "the call ended before this message was sent", retry=True)
            outgoing.append(Outgoing({"id": id, **message, "to": to}, unsent))
    if len(outgoing) > MESSAGES_MAX:
        raise RingpostError("too_large", f"a call can send at most {MESSAGES_MAX} messages")
    return outgoing


def next_batch(outgoing: list[Outgoing]) -> list[Outgoing]:
    """Returns the messages for the next request: the first unsettled ones that fit."""
    batch: list[Outgoing] = []
    full, size = set(), 1
    for entry in outgoing:
        if entry.is_settled:
            if isinstance(entry.result, RingpostError) and entry.result.code == "inbox_full":
                full.add(entry.recipient)
        elif entry.recipient in full:
            # The caller may retry the earlier message, so this one must not overtake it.
            entry.fail(RingpostError("inbox_full", HELD_BACK, retry=True))
        else:
            size += len(entry.json) + 1
            if size > REQUEST_BYTES_MAX and batch:
                break
            batch.append(entry)
    return batch
