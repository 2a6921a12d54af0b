"""Decides what is repeated, and when."""

import random
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from ._error import RingpostError, from_json
from ._http import encode
from .types import FailedReceipt, Receipt

# `offline` and `inbox_full` have `retry`, too. But they last until a user comes back, which may take days.
PASSING = ("unreachable", "unknown", "rate_limited")
PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 1.0
# With less time an attempt would probably be cut off, and turn a definite failure into `unknown`.
ATTEMPT_MIN_S = 0.1
# As in one request to a node.
MESSAGES_MAX = 1000
HELD_BACK = "not sent, because an earlier message to this recipient must be retried"

# The global generator has state, which workers share if they are forked in C or use the same seed.
jitter = random.SystemRandom().uniform


def new_id() -> str:
    return uuid.uuid4().hex


class Deadline:
    """The time of one call, with all its repeats."""

    def __init__(self, timeout_s: float) -> None:
        self._end = time.monotonic() + timeout_s
        self._pause_s = PAUSE_FIRST_S

    @property
    def left_s(self) -> float:
        return max(self._end - time.monotonic(), 0)

    def next_pause_s(self, retry_after_s: float) -> float | None:
        """Returns the pause before a repeat, or `None` if no time would be left after it."""
        # Without jitter, all calls that were refused together would come back together.
        pause_s = max(retry_after_s * jitter(1, 1.5), self._pause_s * jitter(0.5, 1))
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)
        return pause_s if pause_s + ATTEMPT_MIN_S < self.left_s else None


@dataclass
class Outgoing:
    """A message to one recipient, and what has become of it."""

    message: dict[str, Any]
    result: Receipt | RingpostError
    is_settled: bool = False

    def recipient(self) -> bytes:
        """Returns a key that is equal for equal recipients, whichever Python types name them."""
        to = self.message["to"]
        return encode([to.get("user"), to.get("room")] if isinstance(to, Mapping) else to)

    def answer(self, receipt: Receipt | FailedReceipt) -> None:
        if receipt["status"] == "failed":
            self.fail(from_json(receipt["error"]))
        else:
            self.result, self.is_settled = receipt, True

    def fail(self, error: RingpostError) -> None:
        if isinstance(self.result, RingpostError) and not self.result.definite:
            error.definite = False
        # The nodes do not recognise the repeat of a transient message, so it could be delivered twice.
        self.is_settled = error.code not in PASSING or (self.message.get("qos") == 0 and not error.definite)
        self.result = error

    def receipt(self) -> Receipt | FailedReceipt:
        if not isinstance(error := self.result, RingpostError):
            return error
        # A receipt has no `definite`, so its code must say that an earlier attempt may have succeeded.
        fields = {"code": error.code if error.definite else "unknown", "message": error.message, "retry": error.retry}
        if error.state:
            fields["state"] = error.state
        if error.retry_after_s:
            fields["retry_after_ms"] = round(error.retry_after_s * 1000)
        return cast(FailedReceipt, {"type": "receipt", "id": self.message["id"], "status": "failed", "error": fields})


def errors_of(outgoing: list[Outgoing]) -> list[RingpostError]:
    return [entry.result for entry in outgoing if isinstance(entry.result, RingpostError)]


def users_of(message: Mapping[str, Any]) -> list[str] | None:
    """Returns the recipients of a message to several users. The node judges any other `to`."""
    match message.get("to"):
        case {"users": [*users], **others} if not others:
            return users
    return None


def expand(messages: Iterable[Mapping[str, Any]]) -> list[Outgoing]:
    """Gives each message an id, and each of several users its own message, which can be repeated alone."""
    outgoing = []
    for message in messages:
        id, users = new_id(), users_of(message)
        for to in [message.get("to")] if users is None else [{"user": user} for user in users]:
            unsent = RingpostError("unreachable", "the call has ended before this message was sent", retry=True)
            outgoing.append(Outgoing({"id": id, **message, "to": to}, unsent))
    if len(outgoing) > MESSAGES_MAX:
        raise RingpostError("too_large", f"a call has at most {MESSAGES_MAX} messages")
    return outgoing


def rounds(outgoing: list[Outgoing]) -> Iterator[list[Outgoing]]:
    """Yields the messages for each request, until all are settled.

    A request has at most one message per recipient, whoever the senders are. Given two, a node
    might reject the first and accept the second, and no retry could restore their order.
    """
    queues: dict[bytes, list[Outgoing]] = {}
    for entry in outgoing:
        queues.setdefault(entry.recipient(), []).append(entry)
    while due := [queue[0] for queue in queues.values() if queue]:
        yield due
        for queue in queues.values():
            if queue and queue[0].is_settled:
                result = queue.pop(0).result
                if isinstance(result, RingpostError) and result.code == "inbox_full":
                    # The caller may retry this message, so the later ones must not overtake it.
                    while queue:
                        queue.pop().fail(RingpostError(result.code, HELD_BACK, retry=True))
