"""The arguments of `relay` that its steps share."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from .chunks import Part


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
