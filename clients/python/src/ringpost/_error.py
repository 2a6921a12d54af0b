"""The one error of the library."""

from .types import Error


class RingpostError(Exception):
    """A call has failed, and repeats have not helped. Or a request is not from a node.

    Attributes:
        code: A code of the HTTP API, such as `not_found`. Or `unauthorized`, for a wrong API key or signature.
        message: A sentence for a person.
        retry: Whether the same call may succeed later.
        definite: Whether the call certainly had no effect. False if one of its attempts may have had one.
        retry_after_s: How long an overloaded node has asked to be left alone, or 0.
        state: With the code `closed`, the state of the message, unless it is complete.
    """

    def __init__(
        self,
        code: str,
        message: str,
        *,
        retry: bool = False,
        retry_after_s: float = 0,
        state: str | None = None,
    ) -> None:
        # With these `args` the error can be pickled, as queues of jobs do.
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.retry = retry
        self.definite = code != "unknown"
        self.retry_after_s = retry_after_s
        self.state = state

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"


def from_json(error: Error) -> RingpostError:
    """Converts the `error` of an answer or a receipt."""
    return RingpostError(
        error["code"],
        error["message"],
        retry=error["retry"],
        retry_after_s=error.get("retry_after_ms", 0) / 1000,
        state=error.get("state"),
    )
