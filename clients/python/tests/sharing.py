"""The scenarios of test_sharing.py. Run one with `python sharing.py NAME`, given NODE and API_KEY."""

import asyncio
import contextlib
import gc
import multiprocessing
import os
import random
import signal
import stat
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx

from ringpost import AsyncBackend, Backend
from ringpost._repeats import Deadline, new_id

PATIENCE_S = 30
SCENARIOS: dict[str, Callable[[], None]] = {}


def scenario(function: Callable[[], None]) -> None:
    SCENARIOS[function.__name__] = function


def sync_backend(**options: Any) -> Backend:
    return Backend(os.environ["NODE"], api_key=os.environ["API_KEY"], **options)


def async_backend(**options: Any) -> AsyncBackend:
    return AsyncBackend(os.environ["NODE"], api_key=os.environ["API_KEY"], **options)


def ask(backend: Backend, times: int = 1) -> None:
    """Asserts that each response belongs to its request."""
    for user in (new_id() for _ in range(times)):
        assert backend.get_user(user, details=False)["user"] == user


async def ask_async(backend: AsyncBackend, times: int = 1) -> None:
    users = [new_id() for _ in range(times)]
    responses = await asyncio.gather(*(backend.get_user(user, details=False) for user in users))
    assert [response["user"] for response in responses] == users


def sockets() -> set[int]:
    """Returns the inodes of this process's sockets."""
    inodes = set()
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            if stat.S_ISSOCK((status := os.fstat(int(descriptor))).st_mode):
                inodes.add(status.st_ino)
    return inodes


def fork(function: Callable[[], object]) -> int:
    if pid := os.fork():
        return pid
    signal.alarm(PATIENCE_S)
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def join(*pids: int) -> None:
    assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * len(pids)


@contextlib.contextmanager
def expect_error_about_forks() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        assert "fork" in str(error), error
    else:
        raise AssertionError("the call succeeded")


def wsgi_app() -> Callable[..., list[bytes]]:
    backend = sync_backend()
    ask(backend)

    def app(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
        user = backend.get_user(environ["PATH_INFO"][1:], details=False)["user"]
        start_response("200 OK", [])
        return [user.encode()]

    return app


@scenario
def forked_workers_get_their_own_responses() -> None:
    for backend in (sync_backend(), sync_backend(http=lambda: httpx.Client(transport=httpx.HTTPTransport()))):
        ask(backend)
        context = multiprocessing.get_context("fork")
        workers = [context.Process(target=ask, args=(backend.with_timeout(PATIENCE_S), 50)) for _ in range(4)]
        for worker in workers:
            worker.start()
        ask(backend, 50)
        for worker in workers:
            worker.join()
            assert worker.exitcode == 0


@scenario
def a_child_inherits_no_held_lock_or_request_slot() -> None:
    parent, arrived, resume = os.getpid(), threading.Semaphore(0), threading.Event()
    lock_is_held = threading.Event()
    clients: list[Any] = []

    def hold(_: httpx.Request) -> None:
        if os.getpid() == parent:
            arrived.release()
            resume.wait()

    def http() -> httpx.Client:
        client = httpx.Client(transport=httpx.HTTPTransport(), event_hooks={"request": [hold]})
        clients.append(client)
        return client

    def hold_pool_locks() -> None:
        with contextlib.ExitStack() as stack:
            for client in clients:
                stack.enter_context(client._transport._pool._optional_thread_lock)
            lock_is_held.set()
            resume.wait()

    def child() -> None:
        backend.close()
        ask(backend)

    backend = sync_backend(http=http, timeout_s=4 * PATIENCE_S)
    with ThreadPoolExecutor(33) as pool:
        calls = [pool.submit(ask, backend) for _ in range(32)]
        try:
            assert all(arrived.acquire(timeout=PATIENCE_S) for _ in calls)
            pool.submit(hold_pool_locks)
            assert lock_is_held.wait(PATIENCE_S)
            join(fork(child))
        finally:
            resume.set()
        for call in calls:
            call.result()


@scenario
def a_child_that_closes_or_drops_the_client_leaves_the_parent_connected() -> None:
    loop = asyncio.new_event_loop()
    backends: list[Any] = [sync_backend(), async_backend()]

    def use() -> set[int]:
        ask(backends[0])
        loop.run_until_complete(ask_async(backends[1]))
        return sockets()

    def close() -> None:
        ask(backends[0])
        asyncio.run(ask_async(backends[1]))
        backends[0].close()
        asyncio.run(backends[1].aclose())

    def drop() -> None:
        backends.clear()
        gc.collect()

    def unwind() -> None:
        """Does what `asyncio.run` does if a child leaves it by `sys.exit`."""
        loop.run_until_complete(loop.shutdown_asyncgens())

    before = use()
    for child in (close, drop, unwind):
        join(fork(child))
        assert use() == before, child


@scenario
def children_with_the_same_seed_have_different_ids_and_jitter() -> None:
    reader, writer = os.pipe()

    def child() -> None:
        random.seed(0)
        os.write(writer, f"{new_id()} {Deadline(10).next_pause_s(1)} ".encode())

    join(fork(child), fork(child))
    assert len(set(os.read(reader, 1000).split())) == 4


@scenario
def a_supplied_client_is_bound_to_where_it_was_first_used() -> None:
    http = httpx.Client(transport=httpx.HTTPTransport())
    backend = sync_backend(http=http)
    join(fork(lambda: ask(backend)))
    ask(backend)

    def child() -> None:
        for sharer in (backend, sync_backend(http=http)):
            with expect_error_about_forks():
                ask(sharer)

    join(fork(child))
    backend.close()
    assert not http.is_closed
    other = async_backend(http=httpx.AsyncClient(transport=httpx.AsyncHTTPTransport()))
    asyncio.run(ask_async(other))
    with expect_error_about_forks():
        asyncio.run(ask_async(other))


@scenario
def threads_get_their_own_responses() -> None:
    before = sockets()
    with sync_backend() as backend, ThreadPoolExecutor(48) as pool:
        list(pool.map(lambda _: ask(backend, 10), range(48)))
    assert sockets() == before


@scenario
def event_loops_close_their_connections_when_they_end() -> None:
    gc.disable()
    backend, before = async_backend(), sockets()
    for _ in range(3):
        asyncio.run(ask_async(backend, 40))
        assert sockets() == before
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: asyncio.run(ask_async(backend, 5)), range(20)))
    assert sockets() == before


@scenario
def abandoned_loops_and_clients_keep_no_connections() -> None:
    backend, before = async_backend(), sockets()
    asyncio.new_event_loop().run_until_complete(ask_async(backend))
    gc.collect()
    assert sockets() == before

    async def drop_a_client() -> None:
        before, deadline = sockets(), time.monotonic() + PATIENCE_S
        await ask_async(async_backend())
        while sockets() != before:
            assert time.monotonic() < deadline
            gc.collect()
            await asyncio.sleep(0)

    asyncio.run(drop_a_client())


@scenario
def a_cancelled_call_leaves_no_response_for_the_next() -> None:
    backend, before = async_backend(), sockets()

    async def main() -> None:
        # Cancels a read and a change after each number of loop iterations.
        for steps in range(60):
            for call in (backend.get_user("cancelled"), backend.remove_member("room", "cancelled")):
                task = asyncio.ensure_future(call)
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                await ask_async(backend)

    asyncio.run(main())
    gc.collect()
    assert sockets() == before


if __name__ == "__main__":
    # Since Python 3.12, forking a process with threads is deprecated. Servers still do it.
    warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
    SCENARIOS[sys.argv[1]]()
