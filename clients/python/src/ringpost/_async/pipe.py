"""Streams a source of deltas into one open message.

A reader moves deltas from the source into a bounded buffer, and a background sender drains the
buffer as appends.
"""

import contextlib
import time
from collections.abc import AsyncIterable, Callable
from typing import TYPE_CHECKING, Any, Literal, cast

from .._deltas import Append, Delta, Deltas, Ended, split_append
from .._error import RingpostError
from .._http import encode
from .._retries import new_id
from .._tasks import Background, Monitor
from ..types import Message

if TYPE_CHECKING:
    from .backend import AsyncBackend

# The reader pauses when this much is buffered. The same amount may also be in flight.
BUFFER_BYTES_MAX = 64 * 1024
# Fits the default --max-message-bytes. If a node with a lower limit returns `too_large`, the pipe
# reduces its append size.
APPEND_BYTES_MAX = 60 * 1024
# How long a failed or interrupted pipe waits for its cancel request. If the cancel never arrives,
# the message times out.
CANCEL_TIMEOUT_S = 5


class Pipe:
    def __init__(
        self,
        backend: "AsyncBackend",
        opening: Message,
        *,
        join_s: float,
        keep_alive_s: float,
        on_stop: Callable[[], object] | None,
        traceparent: str | None,
    ) -> None:
        self._backend = backend
        self._opening = opening
        # Append at least three times per timeout, to leave time for a retry.
        self._join_s = min(join_s, opening["timeout_s"] / 3)
        self._keep_alive_s = min(keep_alive_s, opening["timeout_s"] / 3)
        self._on_stop = on_stop
        self._traceparent = traceparent
        self._append_bytes_max = APPEND_BYTES_MAX
        # Guards the fields below, which the reader and the sender share.
        self._monitor = Monitor()
        self._deltas = Deltas(opening["body"])
        self._message_state: Literal["opening", "open", "ended"] = "opening"
        self._source_state: Literal["running", "done", "failed"] = "running"

    async def run(self, source: AsyncIterable[Delta]) -> Ended:
        sender = Background(self._send)
        try:
            await sender.consume(source, self._read)
        except BaseException as error:
            self._end_source("failed")
            await sender.wait(None if isinstance(error, Exception) else CANCEL_TIMEOUT_S)
            raise
        await sender.wait()
        return sender.result()

    async def _read(self, source: AsyncIterable[Delta]) -> None:
        try:
            # Model calls cost money, so do not start the source until the message is open.
            if not await self._wait_for_capacity():
                return
            async for delta in source:
                with self._monitor:
                    self._deltas.add(delta)
                    self._monitor.notify_all()
                if not await self._wait_for_capacity():
                    return
            self._end_source("done")
        except Exception:
            # A source aborted by `on_stop` is expected to raise.
            if self._message_state != "ended":
                raise

    async def _wait_for_capacity(self) -> bool:
        """Waits for space in the buffer. Returns `False` if the message has ended."""
        with self._monitor:
            await self._monitor.wait_for(
                lambda: self._message_state == "ended" or (self._message_state == "open" and not self._is_full())
            )
            return self._message_state == "open"

    def _is_full(self) -> bool:
        return self._deltas.bytes >= BUFFER_BYTES_MAX

    def _end_source(self, state: Literal["done", "failed"]) -> None:
        with self._monitor:
            if self._source_state == "running":
                self._source_state = state
                self._deltas.end_text()
            self._monitor.notify_all()

    def _set_message_state(self, state: Literal["open", "ended"]) -> None:
        with self._monitor:
            self._message_state = state
            self._monitor.notify_all()

    async def _send(self) -> Ended:
        try:
            receipt = await self._backend.send(self._opening, traceparent=self._traceparent)
            return await self._stream(is_duplicate="duplicate" in receipt)
        finally:
            self._set_message_state("ended")
            if self._on_stop and self._source_state == "running":
                self._on_stop()

    async def _stream(self, *, is_duplicate: bool) -> Ended:
        try:
            if is_duplicate:
                # An empty append fails if the message has already ended, in which case the source
                # is never started.
                await self._append([""], is_last=False)
            self._set_message_state("open")
            if await self._forward_deltas() == "done":
                return "done"
            await self._backend.send(self._change(type="cancel"), traceparent=self._traceparent)
            return "cancelled"
        except RingpostError as error:
            if error.code in ("closed", "not_found"):
                return cast(Ended, error.state) if error.state in ("cancelled", "timed_out") else "closed"
            with contextlib.suppress(RingpostError):
                backend = self._backend.with_timeout(CANCEL_TIMEOUT_S)
                await backend.send(self._change(type="cancel"), traceparent=self._traceparent)
            if error.code == "too_large":
                return "too_large"
            raise

    async def _forward_deltas(self) -> Literal["done", "failed"]:
        """Sends everything that the source yields, and returns the source's final state.

        The first delta after an idle period is sent immediately. Later ones are coalesced.
        """
        join_until = 0.0
        while True:
            with self._monitor:
                wait_for = self._monitor.wait_for
                await wait_for(lambda: self._source_state != "running" or self._deltas.bytes, self._keep_alive_s)
                await wait_for(
                    lambda: self._source_state != "running" or self._is_full(), join_until - time.monotonic()
                )
                appends, source = self._deltas.take(), self._source_state
                self._monitor.notify_all()
            join_until = time.monotonic() + self._join_s
            await self._append(appends, is_last=source == "done")
            if source != "running":
                return source

    async def _append(self, appends: list[Append], *, is_last: bool) -> None:
        """Sends appends one at a time, so that a failover cannot reorder them."""
        id = new_id()
        while appends:
            append = appends.pop(0)
            size, halves = len(encode(append)), split_append(append)
            if size > self._append_bytes_max and halves:
                appends[:0] = halves
                continue
            content = {"text" if isinstance(append, str) else "parts": append}
            change = self._change(type="append", id=id, done=is_last and not appends, **content)
            try:
                await self._backend.send(change, traceparent=self._traceparent)
                id = new_id()
            except RingpostError as error:
                if error.code != "too_large" or not halves:
                    raise
                # The first half reuses the ID, because a node rejects later appends until the
                # failed one is retried.
                appends[:0] = halves
                self._append_bytes_max = size * 3 // 4

    def _change(self, **fields: Any) -> Message:
        opening = self._opening
        return cast(Message, {"from": opening["from"], "to": opening["to"], "target": opening["id"], **fields})
