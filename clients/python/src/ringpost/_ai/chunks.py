"""Converts the AI SDK's chunks from and to server-sent events, and into the parts of a message.

See "Storage format" in docs/reference/ai-sdk.md.
"""

import json
import math
import time
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from typing import Any, TypeAlias

from .._deltas import Delta
from .._http import encode

Part: TypeAlias = dict[str, Any]
Chunks: TypeAlias = AsyncIterable[Mapping[str, Any] | str | bytes | None]

# The field that has the text of a delta. It is stored as `text`, which a node can extend.
DELTA_FIELDS = {"text-delta": "delta", "reasoning-delta": "delta", "tool-input-delta": "inputTextDelta"}
# A part must fit into one append, but its `text` need not, so a longer chunk is stored as text.
CHUNK_LENGTH_MAX = 8192
# Each switch between interleaved deltas costs a part, so they are grouped over this period.
INTERLEAVE_S = 0.25
# Marks a message ID that `relay` has added. Without it, an empty response leaves no message.
ADDED_ID = "ringpost-"


def pick(part: Mapping[str, Any], *names: str) -> Part:
    """Returns the fields that are present. The AI SDK does not accept `null` for a missing one."""
    return {name: part[name] for name in names if name in part}


def omit(part: Mapping[str, Any], *names: str) -> Part:
    return {name: value for name, value in part.items() if name not in names}


def to_json(value: object) -> str:
    return encode(value).decode()


def is_null_delta(chunk: Part) -> bool:
    """Returns whether a delta has no text. Models send those routinely, but the AI SDK rejects them."""
    return chunk["type"] in DELTA_FIELDS and chunk.get(DELTA_FIELDS[chunk["type"]]) is None


class Decoder:
    """Turns the items of a source into chunks. Text may be split anywhere."""

    def __init__(self) -> None:
        self._rest = b""
        self._data: list[bytes] = []

    def decode(self, item: Mapping[str, Any] | str | bytes | None) -> Iterator[Part]:
        if item is None:
            return
        if not isinstance(item, str | bytes):
            # Copy the chunk, because the source may mutate it after yielding it.
            yield json.loads(encode(dict(item)))
            return
        *lines, self._rest = (self._rest + (item.encode() if isinstance(item, str) else item)).split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line.removeprefix(b"data:").strip())
            elif line in (b"", b"\r"):
                data, self._data = b"\n".join(self._data), []
                if data not in (b"", b"[DONE]"):
                    yield json.loads(data)


async def to_parts(chunks: AsyncIterable[Part]) -> AsyncIterator[Delta]:
    """Turns chunks into what `pipe` takes: a part, or text that extends the last part."""
    # The last part without its text, if it is a delta.
    last_head: Part | None = None
    last_key = ""
    # The head and text of the waiting deltas, by the text, reasoning or tool call they belong to.
    held: dict[str, tuple[Part, str]] = {}
    flushed_at = -math.inf

    def flush() -> list[Delta]:
        nonlocal last_head, last_key, flushed_at
        deltas: list[Delta] = []
        for key, (head, text) in held.items():
            deltas.append(text if head == last_head else {**head, "text": text})
            last_head, last_key = head, key
        held.clear()
        flushed_at = time.monotonic()
        return deltas

    def convert(chunk: Part) -> Iterator[Delta]:
        nonlocal last_head
        if not (field := DELTA_FIELDS.get(chunk["type"])):
            yield from flush()
            last_head = None
            text = to_json(chunk)
            # Readers count UTF-16 code units.
            length = len(text.encode("utf-16-le")) // 2
            yield {"type": "ringpost-json", "length": length, "text": text} if length > CHUNK_LENGTH_MAX else chunk
            return
        head, key = omit(chunk, field), f"{chunk['type']} {chunk.get('id', chunk.get('toolCallId'))}"
        # Deltas with different `providerMetadata` cannot be joined, and must keep their order.
        if key in held and held[key][0] != head:
            yield from flush()
        held[key] = head, (held[key][1] if key in held else "") + chunk[field]
        is_interleaved = len(held) > 1 or (last_head is not None and key != last_key)
        if not is_interleaved or time.monotonic() - flushed_at >= INTERLEAVE_S:
            yield from flush()

    async for chunk in chunks:
        for delta in convert(chunk):
            yield delta
    for delta in flush():
        yield delta
