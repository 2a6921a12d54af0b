"""Joins the deltas of a source, and cuts them into appends."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from ._http import encode

Delta: TypeAlias = str | Mapping[str, Any]
"""A string extends the text. A mapping is a new part, and needs a `body` that is a list. There a string extends the
`text` of the last part, or begins a part `{"type": "text", "text": …}` if the last one has none."""

Append: TypeAlias = str | list[dict[str, Any]]
"""The text or the parts of one request."""

Ended: TypeAlias = Literal["done", "cancelled", "too_large", "timed_out", "closed"]


@dataclass(frozen=True)
class Piped:
    """How a message of `pipe` has ended.

    - `done`: it has all of the source.
    - `cancelled`: somebody has pressed Stop.
    - `too_large`: it is full, or one part is larger than a message. It has what fitted, and was cancelled.
    - `timed_out`: no append has reached the cluster for `timeout_s`, or it may have lost one.
    - `closed`: it was edited, deleted, dropped, or completed by somebody else.
    """

    id: str
    ended: Ended


def halves(append: Append) -> list[Append]:
    """Returns two smaller appends with the same effect, or none if this one cannot be split."""
    if middle := len(append) // 2:
        return [append[:middle], append[middle:]]
    match append:
        case [{"text": str(text)} as part] if text:
            return [[{**part, "text": ""}], text]
    return []


def has_text(part: Mapping[str, Any]) -> bool:
    return isinstance(part.get("text"), str)


class Deltas:
    """What the source has yielded since the last `take`."""

    def __init__(self, body: str | Sequence[Mapping[str, Any]]) -> None:
        self._takes_parts = not isinstance(body, str)
        self._takes_text = isinstance(body, str) or (len(body) > 0 and has_text(body[-1]))
        # The text that belongs to what was taken before, and the parts after it.
        self._text = ""
        self._parts: list[dict[str, Any]] = []
        # The first half of a surrogate pair, until the next delta brings the second.
        self._half = ""
        self.bytes = 0

    def add(self, delta: Delta) -> None:
        if not isinstance(delta, str):
            if not isinstance(delta, Mapping) or not self._takes_parts:
                raise TypeError(f"a delta is a str, or with body=[] also a dict; this is a {type(delta).__name__}")
            self.end_text()
            self._takes_text = has_text(delta)
            # A copy, because the source may go on to change its part.
            encoded = encode({**delta, "text": ""} if self._takes_text else dict(delta))
            self._parts.append(json.loads(encoded))
            self.bytes += len(encoded)
            if self._takes_text:
                self.add(delta["text"])
        elif self._takes_text:
            text = self._half + delta
            self._half = text[-1] if "\ud800" <= text[-1:] <= "\udbff" else ""
            self._extend(text.removesuffix(self._half))
        elif delta:
            self.add({"type": "text", "text": delta})

    def end_text(self) -> None:
        """Gives up waiting for the second half of a surrogate pair."""
        if self._half:
            self._extend(self._half)
            self._half = ""

    def _extend(self, text: str) -> None:
        # This joins the halves of surrogate pairs, and replaces lone ones.
        text = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
        self.bytes += len(text.encode())
        if self._parts:
            self._parts[-1]["text"] += text
        else:
            self._text += text

    def take(self) -> list[Append]:
        """Returns everything, in its order. If there is nothing, that is one empty append."""
        appends: list[Append] = [self._text, self._parts]
        self._text, self._parts, self.bytes = "", [], 0
        return [append for append in appends if append] or [""]
