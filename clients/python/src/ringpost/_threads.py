"""Concurrency for `_sync/`. `_tasks.py` has the same names for `_async/`."""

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
    """Holds one value per process, which is created on first use.

    A forked child never touches its parent's value, not even to close it: its locks may be held by
    threads that do not exist in the child. For the same reason, this class has no lock. It goes by
    process ID because servers that fork in C, such as uWSGI, may skip `os.register_at_fork` hooks.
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
    """A semaphore with a time limit."""

    def take(self, timeout_s: float) -> bool:
        return self.acquire(timeout=timeout_s)


class Background(Generic[T]):
    """A function that runs beside its caller. It does not keep the process from ending."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._future: futures.Future[T] = futures.Future()
        Thread(target=contextvars.copy_context().run, args=(self._run, function), name="ringpost", daemon=True).start()

    def _run(self, function: Callable[[], T]) -> None:
        try:
            self._future.set_result(function())
        except BaseException as error:
            self._future.set_exception(error)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Returns whether the function has ended in this time."""
        return bool(futures.wait([self._future], timeout_s).done)

    def result(self) -> T:
        return self._future.result()

    def abandon(self) -> None:
        """A thread cannot be interrupted, so the function runs until its own time limit."""

    def read_meanwhile(self, source: Source, read: Callable[[Source], None]) -> None:
        """Reads a source, and closes it. The caller's thread does that: the source may use its database connection."""
        try:
            read(source)
        finally:
            if close := getattr(source, "close", None):
                close()
