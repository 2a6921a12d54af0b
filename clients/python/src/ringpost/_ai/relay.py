"""Passes a model's response on to the HTTP client, and copies it into a room.

The model runs for as long as either of the two is listening, or until someone cancels the response
in the room. Neither slows the other down, because each has its own buffer. The model's output limit
bounds the buffers.
"""

import asyncio
import inspect
import logging
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Generic, TypeAlias, TypeVar
from weakref import WeakValueDictionary

from .._async.backend import AsyncBackend
from .._async.pipe import Pipe
from .._deltas import Ended
from .._error import RingpostError
from .._retries import RETRYABLE_CODES, new_id
from .._tasks import Background, Slots, close_source, scope
from ..types import Message
from .chunks import ADDED_ID, Chunks, Decoder, Part, is_null_delta, to_json, to_parts
from .claim import Claim
from .fit import fit_response
from .options import Options
from .outage import is_down
from .request import NOT_ALLOWED, Rejection, Request, parse

T = TypeVar("T")
Source: TypeAlias = Chunks | Callable[[], Chunks | Awaitable[Chunks]]

# A claim holds one of the backend's 32 request slots for as long as a callback takes. A user's
# further claims wait, up to the backend's timeout, so that a burst leaves slots for everyone else.
USER_CLAIMS_MAX = 4
# With `run_if_unavailable`, how often a pending claim checks whether Ringpost is down.
PROBE_S = 2
# How long the end of the HTTP response waits for the copy, so that a shutdown waits for both.
DRAIN_S = 5
# Minimum and maximum interval between appends. The maximum is the latency of Stop.
JOIN_S = 0.04
APPEND_S_MAX = 1
# After this much silence, the HTTP response sends a comment. That keeps proxies from closing it, and
# lets the page distinguish a slow model from a dead backend.
KEEP_ALIVE_S = 3
# The AI SDK's wording. An exception's own message may contain secrets.
FAILURE = {"type": "error", "errorText": "An error occurred."}
UNAVAILABLE = "Ringpost is unavailable, so the route runs without checks and without a copy"

# The turns in progress, each with its event loop's `scope` and the task that outlasts its work.
turns: dict["Turn", tuple[object, Background[None]]] = {}
# The slots of each user who has a claim in progress, by event loop.
user_slots: WeakValueDictionary[tuple[object, str], Slots] = WeakValueDictionary()


def log_error(error: Exception) -> None:
    logging.getLogger("ringpost").error("Error while relaying a response", exc_info=error)


async def relay(
    backend: AsyncBackend,
    stream: Source,
    *,
    room: str,
    user: str,
    body: object,
    assistant: str = "assistant",
    timeout_s: int = 10,
    upload: Callable[[Part], Awaitable[str]] | None = None,
    message_bytes_max: int = 64 * 1024,
    response_bytes_max: int = 512 * 1024,
    run_if_unavailable: bool = False,
    on_error: Callable[[Exception], object] = log_error,
) -> AsyncGenerator[str]:
    """Returns `stream` as server-sent events for an HTTP response, and copies the turn into a room.

    The stream is read once the user's message has been accepted. Stop cancels it at its current
    `await`. A disconnect does so only if there is no copy.

    Args:
        stream: The AI SDK's chunks, as dicts or as server-sent events. It can also be a function
            that returns them, whose exceptions propagate.
        room: The chat's room.
        user: The authenticated user, whose permissions apply.
        body: The parsed request body, with either `messages` or `message`. It is validated here.
        assistant: The sender of the responses. Never issue a token for this name.
        timeout_s: How long the response stays open if this process dies, from 1 to 3,600.
        upload: Stores a file part that is too large for the room, and returns its URL.
        message_bytes_max: The nodes' `--max-message-bytes`.
        response_bytes_max: The nodes' `--max-open-message-bytes`.
        run_if_unavailable: If no node can be connected to, or the room has no quorum or owner, read
            the stream without any checks and without a copy, instead of rejecting with 503. Set it
            only if your route authorizes the request itself. It does not apply to approvals.
        on_error: Receives errors from the stream, and failures of Ringpost. They are logged by
            default.

    Raises:
        Rejection: The request was rejected, and the stream has not been read.
        ValueError, TypeError: An argument is invalid, and nothing has been sent.
    """
    options = Options(
        room=room,
        user=user,
        assistant=assistant,
        timeout_s=timeout_s,
        message_bytes_max=message_bytes_max,
        response_bytes_max=response_bytes_max,
        upload=upload,
        run_if_unavailable=run_if_unavailable,
        on_error=on_error,
    )
    try:
        options.check()
        if not (callable(stream) or isinstance(stream, AsyncIterable)):
            raise TypeError("stream must be an async iterable, or a function that returns one")
        request = parse(body)
        if not user or user == assistant:
            raise Rejection(403, NOT_ALLOWED)
        opening = await acquire(backend, request, options)
    except RingpostError as error:
        await close_source(stream)
        raise rejection_for(error, options) from error
    except BaseException:
        await close_source(stream)
        raise
    turn = Turn(backend, options, request.message["id"] if request.is_continuation else ADDED_ID + new_id())
    return await turn.start(stream, opening)


async def drain_relays() -> None:
    """Waits for the responses that `relay` is running in this event loop.

    Call it on shutdown, after the server has stopped accepting requests. A server waits only for
    the responses whose browser is still connected. Cancelling this call does not stop a response.
    """
    for owner, task in list(turns.values()):
        if owner == scope():
            await task.wait()


async def acquire(backend: AsyncBackend, request: Request, options: Options) -> Message | None:
    """Returns the message that opened the response, or `None` if the route may run without one."""
    slots = user_slots.setdefault((scope(), options.user), Slots(USER_CLAIMS_MAX))
    if not await slots.take(backend._timeout_s):
        raise RingpostError("rate_limited", "a user has too many requests in flight", retry=True, retry_after_s=1)
    try:
        claim = Claim(request, options)
        # Only the room knows who may approve.
        if not options.run_if_unavailable or request.approvals:
            return await claim.acquire(backend)
        if not (opening := await acquire_unless_down(backend, claim, options.room)):
            options.on_error(RingpostError("unreachable", UNAVAILABLE, retry=True))
        return opening
    finally:
        slots.release()


async def acquire_unless_down(backend: AsyncBackend, claim: Claim, room: str) -> Message | None:
    """Gives up on a claim, and returns `None`, once Ringpost has proved to be down."""
    claiming = Background(lambda: claim.acquire(backend))
    try:
        while not await claiming.wait(PROBE_S):
            # A verdict that has arrived in the meantime takes precedence.
            if await is_down(backend, room) and not await claiming.wait(0):
                return None
        return claiming.result()
    except RingpostError as error:
        if is_inconclusive(error) and await is_down(backend, room):
            return None
        raise
    finally:
        claiming.abandon()


def is_inconclusive(error: RingpostError) -> bool:
    """Returns whether a request failed without a verdict on its user, such as a rate limit."""
    # Only an overloaded cluster or client says when to retry.
    return error.code in RETRYABLE_CODES and (error.code != "rate_limited" or error.retry_after_s > 0)


def rejection_for(error: RingpostError, options: Options) -> Rejection:
    if error.code == "not_allowed":
        return Rejection(403, NOT_ALLOWED)
    if error.code == "too_large":
        return Rejection(413, "The message is too large.")
    if error.retry and not is_inconclusive(error):
        return Rejection(429, "Too many messages. Try again later.")
    options.on_error(error)
    if error.code == "bad_request":
        return Rejection(400, "The request is malformed.")
    return Rejection(503, "The chat is not available. Try again.")


class Turn:
    """Runs the model and the copy in tasks of their own, which outlive the HTTP request."""

    def __init__(self, backend: AsyncBackend, options: Options, message_id: str) -> None:
        self._backend = backend
        self._options = options
        self._message_id = message_id
        self._is_named = False
        self._client = Queue[str]()
        self._room = Queue[Part]()
        self._is_copying = False
        self._aborted = asyncio.Event()

    async def start(self, stream: Source, opening: Message | None) -> AsyncGenerator[str]:
        """Starts the model. Without an `opening`, there is no copy."""
        self._is_copying = opening is not None
        copy, abort = Background(lambda: self._copy(opening)), Background(self._aborted.wait)
        chunks: Chunks | None = None

        async def call(_: None) -> None:
            nonlocal chunks
            result = stream() if callable(stream) else stream
            chunks = await result if inspect.isawaitable(result) else result

        async def drain() -> None:
            abort.abandon()
            self._room.close()
            if self._is_copying:
                await copy.wait(DRAIN_S)

        async def pump() -> None:
            try:
                if chunks is not None:
                    await abort.consume(chunks, self._read)
            except (Exception, asyncio.CancelledError) as error:
                if not self._aborted.is_set():
                    self._push(FAILURE)
                    if isinstance(error, Exception):
                        self._options.on_error(error)
                if not isinstance(error, Exception):
                    raise
            finally:
                if self._aborted.is_set():
                    self._push({"type": "abort"})
                await drain()
                self._client.push("data: [DONE]\n\n")
                self._client.close()

        async def run() -> None:
            try:
                await pump()
                await copy.wait()
            finally:
                del turns[self]

        try:
            await abort.consume(None, call)
        except BaseException:
            self._room.push(FAILURE)
            await drain()
            raise
        turns[self] = scope(), Background(run)
        return self._events()

    async def _events(self) -> AsyncGenerator[str]:
        def schedule_keep_alive() -> asyncio.TimerHandle:
            return asyncio.get_running_loop().call_later(KEEP_ALIVE_S, self._client.push, ": keep-alive\n\n")

        keep_alive = schedule_keep_alive()
        try:
            async for event in self._client:
                keep_alive.cancel()
                yield event
                keep_alive = schedule_keep_alive()
        finally:
            keep_alive.cancel()
            self._client.close()
            if not self._is_copying:
                self._aborted.set()

    async def _read(self, chunks: Chunks) -> None:
        decoder = Decoder()
        async for item in chunks:
            # The source may have swallowed its cancellation.
            if self._aborted.is_set():
                return
            for chunk in decoder.decode(item):
                if not is_null_delta(chunk):
                    self._push_named(chunk)
            # A source that never suspends would otherwise keep Stop from being noticed.
            await asyncio.sleep(0)

    def _push_named(self, chunk: Part) -> None:
        """Makes sure that the response names its message, so that all devices use the same ID."""
        if chunk["type"] == "start":
            if not self._is_named and not chunk.get("messageId"):
                chunk = {**chunk, "messageId": self._message_id}
            self._is_named = True
        elif not self._is_named and not chunk.get("transient") and chunk["type"] != "error":
            # `useChat` adds the message with its first content. A later ID would add a second one.
            self._push_named({"type": "start"})
        self._push(chunk)

    def _push(self, chunk: Part) -> None:
        self._client.push(f"data: {to_json(chunk)}\n\n")
        self._room.push(chunk)

    async def _copy(self, opening: Message | None) -> None:
        if opening is None:
            self._room.close()
            return
        try:
            pipe = OpenPipe(
                self._backend, opening, join_s=JOIN_S, keep_alive_s=APPEND_S_MAX, on_stop=None, traceparent=None
            )
            await pipe.run(to_parts(fit_response(self._room, self._options)))
        except Exception as error:
            self._room.close()
            code, state = (error.code, error.state) if isinstance(error, RingpostError) else (None, None)
            # `not_found` is not a Stop: the room may have been lost.
            if code == "closed" and state != "timed_out":
                self._aborted.set()
                return
            self._is_copying = False
            if self._client.is_closed:
                self._aborted.set()
            self._options.on_error(error)


class OpenPipe(Pipe):
    """Appends to a message that is already open, and raises if an append fails.

    After a failure, the message is left to time out. Cancelling it would look like Stop.
    """

    async def _send(self) -> Ended:
        self._set_message_state("open")
        try:
            await self._forward_deltas()
            return "done"
        finally:
            self._set_message_state("ended")


class Queue(Generic[T]):
    """A stream that is written without backpressure, and ignores writes once it is closed."""

    def __init__(self) -> None:
        self.is_closed = False
        self._items: asyncio.Queue[T | None] = asyncio.Queue()

    def push(self, item: T) -> None:
        if not self.is_closed:
            self._items.put_nowait(item)

    def close(self) -> None:
        self.is_closed = True
        self._items.put_nowait(None)

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        if (item := await self._items.get()) is None:
            raise StopAsyncIteration
        return item
