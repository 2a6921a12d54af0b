"""The library's exception type."""

from .types import Error


class RingpostError(Exception):
    """Raised when a call fails despite retries, or when a signed request fails verification.

    Attributes:
        code: An HTTP API error code such as `not_found`, or `unauthorized` for a wrong API key or
            signature.
        message: A human-readable description.
        retry: Whether the same call may succeed later.
        definite: Whether the call is known to have had no effect. False if any attempt may have
            succeeded.
        retry_after_s: The retry delay that an overloaded node requested, or 0.
        state: With the code `closed`, the state of the message. `None` if the message is complete.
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
        # These `args` make the error picklable, which job queues rely on.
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
    """Converts the `error` field of a response or receipt."""
    return RingpostError(
        error["code"],
        error["message"],
        retry=error["retry"],
        retry_after_s=error.get("retry_after_ms", 0) / 1000,
        state=error.get("state"),
    )
