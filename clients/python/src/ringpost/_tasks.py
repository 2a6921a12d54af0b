"""asyncio primitives for `_async/`. `_threads.py` provides the same interface for `_sync/`."""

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

# Keeps background tasks alive, because the event loop holds only weak references to them.
running: set[asyncio.Task[Any]] = set()


def on_task_done(task: asyncio.Task[Any]) -> None:
    running.discard(task)
    if not task.cancelled():
        task.exception()  # Otherwise asyncio logs the failure of an abandoned task.


def scope() -> object:
    """Returns a value that identifies the current process and event loop."""
    return os.getpid(), weakref.ref(asyncio.get_running_loop())


class Local(Generic[T]):
    """Holds one value per process and event loop, from first use until the loop shuts down."""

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
        # Sockets refer to their loop, so a table keyed by loop, even a weak one, would keep
        # abandoned loops alive. Storing the table on the loop frees each entry with either the loop
        # or this object, and confines it to the loop's thread.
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

        # This must not capture `self`. In a reference cycle, the garbage collector would finalize
        # the sockets before the generator could close them.
        async def lifetime() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                closed.set()
                # Closing a stream shuts down its socket, which a forked child shares with its
                # parent.
                if os.getpid() == pid:
                    await close(value)

        self.value = value
        self.closed = closed
        self.lifetime = lifetime()


class Background(Generic[T]):
    """Runs a function in its own task, which keeps running if the caller is cancelled."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._task = asyncio.create_task(function())
        running.add(self._task)
        self._task.add_done_callback(on_task_done)

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Waits up to `timeout_s`, and returns whether the function has finished."""
        await asyncio.wait([self._task], timeout=timeout_s)
        return self._task.done()

    def result(self) -> T:
        return self._task.result()

    def abandon(self) -> None:
        self._task.cancel()

    async def consume(self, source: Source, read: Callable[[Source], Coroutine[Any, Any, None]]) -> None:
        """Runs `read(source)` alongside the background function, and then closes the source.

        Reading is cancelled if the background function finishes first. Closing is never cancelled.
        """
        is_reading = True

        # Read and close in the same task: a running generator cannot be closed, and its `with`
        # blocks may be bound to the task that entered them.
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
    """A condition variable for tasks. `with` takes no lock, since tasks switch only at `await`."""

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
        # Avoid `asyncio.wait_for`, which can swallow a cancellation before Python 3.12.
        is_expired = False

        def expire() -> None:
            nonlocal is_expired
            is_expired = True
            self.notify_all()

        timer = None if timeout_s is None else asyncio.get_running_loop().call_later(timeout_s, expire)
        while not condition() and not is_expired:
            await self._changed.wait()
        if timer:
            timer.cancel()


class Slots:
    """A semaphore that is acquired with a timeout."""

    def __init__(self, count: int) -> None:
        self._semaphore = asyncio.Semaphore(count)

    async def take(self, timeout_s: float) -> bool:
        acquiring, is_taken = asyncio.create_task(self._semaphore.acquire()), False
        try:
            await asyncio.wait([acquiring], timeout=timeout_s)
            is_taken = acquiring.done()
        finally:
            # If the caller was cancelled just as the slot was granted, return the slot.
            if not is_taken and not acquiring.cancel() and not acquiring.cancelled():
                self.release()
        return is_taken

    def release(self) -> None:
        self._semaphore.release()


async def close_source(source: object) -> None:
    """Closes a generator or a model SDK's stream, whose async method may be named `close`."""
    close = getattr(source, "aclose", None) or getattr(source, "close", None)
    if close and inspect.isawaitable(closing := close()):
        await closing
