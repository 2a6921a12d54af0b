"""Thread primitives for `_sync/`. `_tasks.py` provides the same interface for `_async/`."""

import contextvars
import os
from collections.abc import Callable
from concurrent import futures
from threading import Condition as Monitor
from threading import Semaphore, Thread
from time import sleep
from typing import Generic, TypeVar

__all__ = ["Background", "Local", "Monitor", "Slots", "scope", "sleep"]

T = TypeVar("T")
Source = TypeVar("Source")


def scope() -> object:
    """Returns a value that identifies the current process."""
    return os.getpid()


class Local(Generic[T]):
    """Holds one value per process, created on first use.

    A forked child never touches its parent's value, not even to close it, because its locks may be
    held by threads that do not exist in the child. For the same reason, this class has no lock.
    Values are keyed by process ID because servers that fork from C, such as uWSGI, may skip
    `os.register_at_fork` hooks.
    """

    def __init__(self, create: Callable[[], T], close: Callable[[T], None]) -> None:
        self._create = create
        self._close = close
        self._values: dict[object, T] = {}

    def get(self) -> T:
        if (value := self._values.get(scope())) is None:
            # If threads race here, all of them use the first value.
            value = self._values.setdefault(scope(), self._create())
        return value

    def close(self) -> None:
        """Closes the value of the current process."""
        if (value := self._values.pop(scope(), None)) is not None:
            self._close(value)


class Slots(Semaphore):
    """A semaphore that is acquired with a timeout."""

    def take(self, timeout_s: float) -> bool:
        return self.acquire(timeout=timeout_s)


class Background(Generic[T]):
    """Runs a function in a daemon thread, which does not keep the process alive."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._future: futures.Future[T] = futures.Future()
        Thread(target=contextvars.copy_context().run, args=(self._run, function), name="ringpost", daemon=True).start()

    def _run(self, function: Callable[[], T]) -> None:
        try:
            self._future.set_result(function())
        except BaseException as error:
            self._future.set_exception(error)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits up to `timeout_s`, and returns whether the function has finished."""
        return bool(futures.wait([self._future], timeout_s).done)

    def result(self) -> T:
        return self._future.result()

    def abandon(self) -> None:
        """Does nothing. A thread cannot be interrupted, so it runs until its own timeout."""

    def consume(self, source: Source, read: Callable[[Source], None]) -> None:
        """Runs `read(source)`, and then closes the source.

        Both happen on the caller's thread, because the source may use that thread's database
        connection.
        """
        try:
            read(source)
        finally:
            if close := getattr(source, "close", None):
                close()
