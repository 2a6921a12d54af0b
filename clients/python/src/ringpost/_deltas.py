"""Coalesces a source's deltas, and splits them into appends."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from ._http import encode

Delta: TypeAlias = str | Mapping[str, Any] | None
"""An item yielded by the source of a `pipe`.

A string extends the text. A mapping starts a new part, and requires a list `body`. In a list body,
a string extends the last part's `text`, or starts a `{"type": "text", "text": …}` part if the last
part has no text. `None` is skipped.
"""

Append: TypeAlias = str | list[dict[str, Any]]
"""The payload of one append request: text or a list of parts."""

Ended: TypeAlias = Literal["done", "cancelled", "too_large", "timed_out", "closed"]


@dataclass(frozen=True)
class Piped:
    """The result of `pipe`: the message's `id`, and how it `ended`.

    - `done`: the whole source was sent.
    - `cancelled`: a user pressed Stop.
    - `too_large`: the message is full, or a single part is too large to send. The message keeps
      what fit, and is cancelled.
    - `timed_out`: no append reached the cluster for `timeout_s`, or the cluster may have lost one.
    - `closed`: the message was edited, deleted, dropped, or completed by someone else.
    """

    id: str
    ended: Ended


def split_append(append: Append) -> list[Append]:
    """Splits an append into two with the same effect. Returns `[]` if it cannot be split."""
    if middle := len(append) // 2:
        return [append[:middle], append[middle:]]
    match append:
        case [{"text": str(text)} as part] if text:
            return [[{**part, "text": ""}], text]
    return []


def has_text(part: Mapping[str, Any]) -> bool:
    return isinstance(part.get("text"), str)


class Deltas:
    """A buffer of the deltas that the source has yielded since the last `take`."""

    def __init__(self, body: str | Sequence[Mapping[str, Any]]) -> None:
        self._accepts_parts = not isinstance(body, str)
        self._accepts_text = isinstance(body, str) or (len(body) > 0 and has_text(body[-1]))
        # Text that continues the content already taken, followed by any new parts.
        self._text = ""
        self._parts: list[dict[str, Any]] = []
        # A trailing high surrogate, held back until the next delta completes the pair.
        self._high_surrogate = ""
        self.bytes = 0

    def add(self, delta: Delta) -> None:
        if delta is None:
            return
        if not isinstance(delta, str):
            if not isinstance(delta, Mapping) or not self._accepts_parts:
                raise TypeError(f"a delta must be a str, or a dict with body=[]; got {type(delta).__name__}")
            self.end_text()
            self._accepts_text = has_text(delta)
            # Copy the part, because the source may mutate it after yielding it.
            encoded = encode({**delta, "text": ""} if self._accepts_text else dict(delta))
            self._parts.append(json.loads(encoded))
            self.bytes += len(encoded)
            if self._accepts_text:
                self.add(delta["text"])
        elif self._accepts_text:
            text = self._high_surrogate + delta
            self._high_surrogate = text[-1] if "\ud800" <= text[-1:] <= "\udbff" else ""
            self._extend(text.removesuffix(self._high_surrogate))
        elif delta:
            self.add({"type": "text", "text": delta})

    def end_text(self) -> None:
        """Flushes a pending high surrogate instead of waiting for the rest of its pair."""
        if self._high_surrogate:
            self._extend(self._high_surrogate)
            self._high_surrogate = ""

    def _extend(self, text: str) -> None:
        # A round trip through UTF-16 combines surrogate pairs and replaces lone surrogates.
        text = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
        self.bytes += len(text.encode())
        if self._parts:
            self._parts[-1]["text"] += text
        else:
            self._text += text

    def take(self) -> list[Append]:
        """Drains the buffer in order. An empty buffer produces one empty append."""
        appends: list[Append] = [self._text, self._parts]
        self._text, self._parts, self.bytes = "", [], 0
        return [append for append in appends if append] or [""]
