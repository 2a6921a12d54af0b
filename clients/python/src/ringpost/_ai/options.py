"""The arguments of `relay` that its steps share."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from .chunks import Part

# The longest `timeout_s` that a node accepts.
TIMEOUT_S_MAX = 3600


@dataclass(frozen=True)
class Options:
    room: str
    user: str
    assistant: str
    timeout_s: int
    message_bytes_max: int
    response_bytes_max: int
    upload: Callable[[Part], Awaitable[str]] | None
    run_if_unavailable: bool
    on_error: Callable[[Exception], object]

    def check(self) -> None:
        """Raises for an invalid option. Most are first used after the user's message is stored."""
        if not self.room:
            raise ValueError("room must be the name of the chat's room")
        if not isinstance(self.assistant, str) or not self.assistant:
            raise ValueError("assistant must be a user name")
        if type(self.timeout_s) is not int or not 1 <= self.timeout_s <= TIMEOUT_S_MAX:
            raise ValueError(f"timeout_s must be an integer from 1 to {TIMEOUT_S_MAX}")
        if self.message_bytes_max <= 0 or self.response_bytes_max <= 0:
            raise ValueError("message_bytes_max and response_bytes_max must be positive")
        if not callable(self.on_error) or not (self.upload is None or callable(self.upload)):
            raise TypeError("on_error and upload must be functions")
