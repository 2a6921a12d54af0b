"""Concurrency for `_async/`. `_threads.py` has the same names for `_sync/`."""

import asyncio
import inspect
import os
import weakref
from asyncio import sleep
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any, Generic, TypeVar, cast

__all__ = ["Background", "Local", "Monitor", "Slots", "scope", "sleep"]

T = TypeVar("T")
Source = TypeVar("Source")

# The event loop has only weak references to its tasks.
running: set[asyncio.Task[Any]] = set()


def forget(task: asyncio.Task[Any]) -> None:
    running.discard(task)
    if not task.cancelled():
        task.exception()  # Otherwise asyncio logs the failure of a task that was given up.


def scope() -> object:
    """Returns a value that identifies the current process and event loop."""
    return os.getpid(), weakref.ref(asyncio.get_running_loop())


class Local(Generic[T]):
    """Holds one value per process and event loop, from its first use until the loop shuts down."""

    def __init__(self, create: Callable[[], T], close: Callable[[T], Awaitable[None]]) -> None:
        self._create = create
        self._close = close

    async def get(self) -> T:
        entries = self._entries()
        entry = entries.get(self)
        if entry is None or entry.closed.is_set():
            entry = entries[self] = Entry(self._create(), self._close)
            await anext(entry.lifetime)
        return entry.value

    async def aclose(self) -> None:
        """Closes the value of the current process and event loop."""
        if entry := self._entries().pop(self, None):
            await entry.lifetime.aclose()

    def _entries(self) -> "weakref.WeakKeyDictionary[Local[T], Entry[T]]":
        # Sockets refer to their loop, so a table of loops, even a weak one, would keep abandoned
        # loops alive. Stored on the loop, an entry is freed with either the loop or this object, and
        # only the loop's thread uses it.
        attributes, name = vars(asyncio.get_running_loop()), f"_ringpost_{os.getpid()}"
        if name not in attributes:
            attributes[name] = weakref.WeakKeyDictionary()
        return cast("weakref.WeakKeyDictionary[Local[T], Entry[T]]", attributes[name])


class Entry(Generic[T]):
    """A value that is closed when its event loop shuts down, or when the entry is dropped.

    asyncio has no shutdown hook, but it closes a suspended generator in both cases.
    """

    def __init__(self, value: T, close: Callable[[T], Awaitable[None]]) -> None:
        closed, pid = asyncio.Event(), os.getpid()

        # It must not refer to `self`: in a cycle, the garbage collector would get to the sockets first.
        async def lifetime() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                closed.set()
                # Closing a stream shuts down its socket, which a forked child shares with its parent.
                if os.getpid() == pid:
                    await close(value)

        self.value = value
        self.closed = closed
        self.lifetime = lifetime()


class Background(Generic[T]):
    """A function that runs beside its caller. It goes on if the caller is cancelled."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._task = asyncio.create_task(function())
        running.add(self._task)
        self._task.add_done_callback(forget)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Returns whether the function has ended in this time."""
        await asyncio.wait([self._task], timeout=timeout_s)
        return self._task.done()

    def result(self) -> T:
        return self._task.result()

    def abandon(self) -> None:
        self._task.cancel()

    async def read_meanwhile(self, source: Source, read: Callable[[Source], Coroutine[Any, Any, None]]) -> None:
        """Reads a source, and closes it. The reading is cancelled if this function ends first; the closing never is."""
        is_reading = True

        # One task does both: a generator cannot be closed while it runs, and its `with` blocks may belong to its task.
        async def read_and_close() -> None:
            nonlocal is_reading
            try:
                await read(source)
            finally:
                is_reading = False
                await close_source(source)

        reader = Background(read_and_close)
        try:
            await asyncio.wait([self._task, reader._task], return_when=asyncio.FIRST_COMPLETED)
        finally:
            is_interrupted = is_reading and reader._task.cancel()
            await reader.wait()
        if not is_interrupted:
            reader.result()


class Monitor:
    """Lets tasks wait for a change of shared state. Tasks switch only at `await`, so `with` needs no lock."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def notify_all(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def wait_for(self, condition: Callable[[], object], timeout_s: float | None = None) -> None:
        # Not asyncio.wait_for, which can swallow a cancellation before Python 3.12.
        is_late = False

        def expire() -> None:
            nonlocal is_late
            is_late = True
            self.notify_all()

        timer = None if timeout_s is None else asyncio.get_running_loop().call_later(timeout_s, expire)
        while not condition() and not is_late:
            await self._changed.wait()
        if timer:
            timer.cancel()


class Slots:
    """A semaphore with a time limit."""

    def __init__(self, count: int) -> None:
        self._semaphore = asyncio.Semaphore(count)

    async def take(self, timeout_s: float) -> bool:
        acquiring, is_taken = asyncio.create_task(self._semaphore.acquire()), False
        try:
            await asyncio.wait([acquiring], timeout=timeout_s)
            is_taken = acquiring.done()
        finally:
            # The caller may be cancelled just when it gets its slot.
            if not is_taken and not acquiring.cancel() and not acquiring.cancelled():
                self.release()
        return is_taken

    def release(self) -> None:
        self._semaphore.release()


async def close_source(source: object) -> None:
    """Closes a generator, or the stream of a model's SDK, whose coroutine may be named `close`."""
    close = getattr(source, "aclose", None) or getattr(source, "close", None)
    if close and inspect.isawaitable(closing := close()):
        await closing
