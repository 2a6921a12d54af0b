"""Sends a source as one message that grows. A reader fills a buffer, and a sender empties it in the background."""

import contextlib
import time
from collections.abc import AsyncIterable, Callable
from typing import TYPE_CHECKING, Any, Literal, cast

from .._deltas import Append, Delta, Deltas, Ended, halves
from .._error import RingpostError
from .._http import encode
from .._repeats import new_id
from .._tasks import Background, Monitor
from ..types import Message

if TYPE_CHECKING:
    from .backend import AsyncBackend

# With so much in the buffer, the source is not read. As much again may be on its way to a node.
BUFFER_BYTES_MAX = 64 * 1024
# Fits the default of --max-message-bytes. A node with a lower limit says `too_large`, and then gets less.
APPEND_BYTES_MAX = 60 * 1024
# How long a pipe that has failed, or was interrupted, waits for the cancel. Without one the message times out.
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
        # An append in each third of the timeout leaves time for a repeat.
        self._join_s = min(join_s, opening["timeout_s"] / 3)
        self._keep_alive_s = min(keep_alive_s, opening["timeout_s"] / 3)
        self._on_stop = on_stop
        self._traceparent = traceparent
        self._append_bytes_max = APPEND_BYTES_MAX
        # Guards the fields below, which the reader and the sender share.
        self._monitor = Monitor()
        self._deltas = Deltas(opening["body"])
        self._message: Literal["opening", "open", "ended"] = "opening"
        self._source: Literal["running", "done", "failed"] = "running"

    async def run(self, source: AsyncIterable[Delta]) -> Ended:
        sender = Background(self._send)
        try:
            await sender.read_meanwhile(source, self._read)
        except BaseException as error:
            self._end_source("failed")
            await sender.wait(None if isinstance(error, Exception) else CANCEL_TIMEOUT_S)
            raise
        await sender.wait()
        return sender.result()

    async def _read(self, source: AsyncIterable[Delta]) -> None:
        try:
            # A model costs money, so it does not begin before the message is open.
            if not await self._has_room():
                return
            async for delta in source:
                with self._monitor:
                    self._deltas.add(delta)
                    self._monitor.notify_all()
                if not await self._has_room():
                    return
            self._end_source("done")
        except Exception:
            # A source that `on_stop` has aborted may well raise.
            if self._message != "ended":
                raise

    async def _has_room(self) -> bool:
        """Waits for room in the buffer. Returns false if the message has ended."""
        with self._monitor:
            await self._monitor.wait_for(
                lambda: self._message == "ended" or (self._message == "open" and not self._is_full())
            )
            return self._message == "open"

    def _is_full(self) -> bool:
        return self._deltas.bytes >= BUFFER_BYTES_MAX

    def _end_source(self, state: Literal["done", "failed"]) -> None:
        with self._monitor:
            if self._source == "running":
                self._source = state
                self._deltas.end_text()
            self._monitor.notify_all()

    def _set_message(self, state: Literal["open", "ended"]) -> None:
        with self._monitor:
            self._message = state
            self._monitor.notify_all()

    async def _send(self) -> Ended:
        try:
            receipt = await self._backend.send(self._opening, traceparent=self._traceparent)
            return await self._fill(is_repeat="duplicate" in receipt)
        finally:
            self._set_message("ended")
            if self._on_stop and self._source == "running":
                self._on_stop()

    async def _fill(self, *, is_repeat: bool) -> Ended:
        try:
            if is_repeat:
                # This fails if the message has ended before, and then the model does not begin.
                await self._append([""], is_last=False)
            self._set_message("open")
            if await self._follow_source() == "done":
                return "done"
            await self._backend.send(self._change(type="cancel"), traceparent=self._traceparent)
            return "cancelled"
        except RingpostError as error:
            if error.code in ("closed", "not_found"):
                return cast(Ended, error.state) if error.state in ("cancelled", "timed_out") else "closed"
            with contextlib.suppress(RingpostError):
                hasty = self._backend.with_timeout(CANCEL_TIMEOUT_S)
                await hasty.send(self._change(type="cancel"), traceparent=self._traceparent)
            if error.code == "too_large":
                return "too_large"
            raise

    async def _follow_source(self) -> Literal["done", "failed"]:
        """Sends all that the source yields. A delta after a pause goes at once, and those that follow are joined."""
        join_until = 0.0
        while True:
            with self._monitor:
                wait_for = self._monitor.wait_for
                await wait_for(lambda: self._source != "running" or self._deltas.bytes, self._keep_alive_s)
                await wait_for(lambda: self._source != "running" or self._is_full(), join_until - time.monotonic())
                appends, source = self._deltas.take(), self._source
                self._monitor.notify_all()
            join_until = time.monotonic() + self._join_s
            await self._append(appends, is_last=source == "done")
            if source != "running":
                return source

    async def _append(self, appends: list[Append], *, is_last: bool) -> None:
        """Sends each append after the receipt of the one before, so that a failover cannot change their order."""
        id = new_id()
        while appends:
            append = appends.pop(0)
            size, smaller = len(encode(append)), halves(append)
            if size > self._append_bytes_max and smaller:
                appends[:0] = smaller
                continue
            content = {"text" if isinstance(append, str) else "parts": append}
            change = self._change(type="append", id=id, done=is_last and not appends, **content)
            try:
                await self._backend.send(change, traceparent=self._traceparent)
                id = new_id()
            except RingpostError as error:
                if error.code != "too_large" or not smaller:
                    raise
                # The first half keeps the id: a node refuses later appends until the failed one is repeated.
                appends[:0] = smaller
                self._append_bytes_max = size * 3 // 4

    def _change(self, **fields: Any) -> Message:
        opening = self._opening
        return cast(Message, {"from": opening["from"], "to": opening["to"], "target": opening["id"], **fields})
