"""Takes a call to a node that answers it."""

import contextlib
import copy
import functools
from collections.abc import AsyncIterator, Callable, Sequence

import httpx

from .._error import RingpostError
from .._http import Call, encode, no_answer, parse_receipts, refusal
from .._repeats import PASSING, Deadline, Outgoing, errors_of, rounds
from .._tasks import Background, Local, sleep
from .pool import Pool, default_http

# A node notices that it has stood still only from 2 s on. Left sooner, it might carry out a call after later ones.
ATTEMPT_TIMEOUT_MIN_S = 3
# How long a quiet stream may be without a byte. A node writes a comment about every 2 s.
STREAM_SILENCE_MAX_S = 30


class Nodes:
    """All calls go to one node until that fails, because only the messages to one node keep their order."""

    def __init__(
        self,
        urls: Sequence[str],
        api_key: str | None,
        attempt_timeout_s: float,
        http: httpx.AsyncClient | Callable[[], httpx.AsyncClient] | None,
    ) -> None:
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError("nodes must be admin addresses, such as http://10.0.0.1:7201")
        if attempt_timeout_s < ATTEMPT_TIMEOUT_MIN_S:
            raise ValueError(f"attempt_timeout_s must be at least {ATTEMPT_TIMEOUT_MIN_S}")
        key = (api_key or "").strip()
        # The error of httpx would show the key.
        if not (key.isascii() and key.isprintable()):
            raise ValueError("api_key must be one line of ASCII")
        self._urls = [url.rstrip("/") for url in urls]
        self._current = 0
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._attempt_timeout_s = attempt_timeout_s
        self._pool = Local(functools.partial(Pool, http or default_http()), Pool.aclose)

    async def aclose(self) -> None:
        await self._pool.aclose()

    async def call(self, call: Call, timeout_s: float) -> httpx.Response:
        """Returns the first success, or raises the last error."""
        deadline, definite = Deadline(timeout_s), True
        while True:
            try:
                async with self._turn(deadline) as node:
                    return await self._attempt(node, call, deadline)
            except RingpostError as error:
                error.definite = definite = not call.is_change or (definite and error.definite)
                if error.code not in PASSING or (pause_s := deadline.next_pause_s(error.retry_after_s)) is None:
                    raise
            await sleep(pause_s)

    async def send(self, outgoing: list[Outgoing], timeout_s: float, traceparent: str | None) -> None:
        """Gives each message its result. Raises if no node has answered with receipts."""
        deadline, has_receipts = Deadline(timeout_s), False
        for due in rounds(outgoing):
            content = encode([entry.message for entry in due])
            call = Call("POST", "/v1/send", headers={"traceparent": traceparent}, content=content)
            try:
                async with self._turn(deadline) as node:
                    receipts = parse_receipts(await self._attempt(node, call, deadline), len(due))
                    for entry, receipt in zip(due, receipts, strict=True):
                        entry.answer(receipt)
                    self._blame(node, *errors_of(due))
                has_receipts = True
            except RingpostError as error:
                for entry in due:
                    entry.fail(copy.copy(error))
                if not error.retry:
                    break
            if not all(entry.is_settled for entry in due):
                if (pause_s := deadline.next_pause_s(max(error.retry_after_s for error in errors_of(due)))) is None:
                    break
                await sleep(pause_s)
            if not deadline.left_s:
                break
        if not has_receipts and (failures := errors_of(outgoing)):
            failures[0].definite = all(failure.definite for failure in failures)
            raise failures[0]

    @contextlib.asynccontextmanager
    async def _turn(self, deadline: Deadline) -> AsyncIterator[int]:
        """Waits for a slot, and only then chooses the node: the one of before may have failed meanwhile."""
        slots = (await self._pool.get()).slots
        if not await slots.take(deadline.left_s):
            raise RingpostError("rate_limited", "this client has too many calls under way", retry=True)
        node = self._current
        try:
            yield node
        except RingpostError as error:
            self._blame(node, error)
            raise
        finally:
            slots.release()

    def _blame(self, node: int, *errors: RingpostError) -> None:
        # Many calls fail at one node together. Only the first moves on, or a late one would lead back to a bad node.
        if node == self._current and any(error.code in ("unreachable", "unknown") for error in errors):
            self._current = (node + 1) % len(self._urls)

    def _patience_s(self, deadline: Deadline) -> float:
        # For a socket, 0 is not a time limit but another mode.
        return max(min(self._attempt_timeout_s, deadline.left_s), 0.001)

    async def _attempt(self, node: int, call: Call, deadline: Deadline) -> httpx.Response:
        url, patience_s = self._urls[node], self._patience_s(deadline)
        if not call.is_change and not call.is_stream:
            return await self._request(url, call, httpx.Timeout(patience_s))
        # A node that is only slow would still carry the change out, perhaps after the caller's next one. So we wait
        # for as long as it shows signs of life. One that has stood still refuses the change when it wakes.
        read_s = STREAM_SILENCE_MAX_S if call.is_stream else max(deadline.left_s, patience_s)
        request = Background(lambda: self._request(url, call, httpx.Timeout(patience_s, read=read_s)))
        try:
            while not await request.wait(self._patience_s(deadline)):
                if not await self._is_alive(url, deadline) and not await request.wait(0):
                    raise no_answer(url, httpx.ReadTimeout("timed out"))
            return request.result()
        finally:
            request.abandon()

    async def _is_alive(self, url: str, deadline: Deadline) -> bool:
        if not (left_s := deadline.left_s):
            return False
        try:
            await self._request(url, Call("GET", "/healthz"), httpx.Timeout(min(ATTEMPT_TIMEOUT_MIN_S, left_s)))
        except RingpostError:
            return False
        return True

    async def _request(self, url: str, call: Call, limits: httpx.Timeout) -> httpx.Response:
        http = (await self._pool.get()).http
        request = call.request(http, url, limits)
        request.headers.update(self._headers)
        try:
            response = await http.send(request, stream=call.is_stream)
            if response.is_success:
                return response
            await response.aread()
        except httpx.RequestError as failure:
            raise no_answer(url, failure) from failure
        error = refusal(response)
        # Too few nodes may have stored a change that has happened all the same.
        if call.is_change and error.code == "unreachable":
            error.definite = False
        raise error
