"""Scenarios for test_sharing.py.

To run one by hand, set NODE and API_KEY, and run `python sharing.py NAME`.
"""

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
from ringpost._retries import Deadline, new_id

TIMEOUT_S = 30
SCENARIOS: dict[str, Callable[[], None]] = {}


def scenario(function: Callable[[], None]) -> None:
    SCENARIOS[function.__name__] = function


def sync_backend(**options: Any) -> Backend:
    return Backend(os.environ["NODE"], api_key=os.environ["API_KEY"], **options)


def async_backend(**options: Any) -> AsyncBackend:
    return AsyncBackend(os.environ["NODE"], api_key=os.environ["API_KEY"], **options)


def check_responses(backend: Backend, times: int = 1) -> None:
    """Asserts that each response belongs to its request."""
    for user in (new_id() for _ in range(times)):
        assert backend.get_user(user, details=False)["user"] == user


async def check_responses_async(backend: AsyncBackend, times: int = 1) -> None:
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
    signal.alarm(TIMEOUT_S)
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def join(*pids: int) -> None:
    assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * len(pids)


@contextlib.contextmanager
def expect_sharing_error() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        assert "fork" in str(error), error
    else:
        raise AssertionError("the call succeeded")


def wsgi_app() -> Callable[..., list[bytes]]:
    backend = sync_backend()
    check_responses(backend)

    def app(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
        user = backend.get_user(environ["PATH_INFO"][1:], details=False)["user"]
        start_response("200 OK", [])
        return [user.encode()]

    return app


@scenario
def forked_workers_get_their_own_responses() -> None:
    for backend in (sync_backend(), sync_backend(http=lambda: httpx.Client(transport=httpx.HTTPTransport()))):
        check_responses(backend)
        context = multiprocessing.get_context("fork")
        workers = [
            context.Process(target=check_responses, args=(backend.with_timeout(TIMEOUT_S), 50)) for _ in range(4)
        ]
        for worker in workers:
            worker.start()
        check_responses(backend, 50)
        for worker in workers:
            worker.join()
            assert worker.exitcode == 0


@scenario
def child_inherits_no_held_locks_or_request_slots() -> None:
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
        check_responses(backend)

    backend = sync_backend(http=http, timeout_s=4 * TIMEOUT_S)
    with ThreadPoolExecutor(33) as pool:
        calls = [pool.submit(check_responses, backend) for _ in range(32)]
        try:
            assert all(arrived.acquire(timeout=TIMEOUT_S) for _ in calls)
            pool.submit(hold_pool_locks)
            assert lock_is_held.wait(TIMEOUT_S)
            join(fork(child))
        finally:
            resume.set()
        for call in calls:
            call.result()


@scenario
def closing_the_client_in_a_child_leaves_the_parent_connected() -> None:
    loop = asyncio.new_event_loop()
    backends: list[Any] = [sync_backend(), async_backend()]

    def use() -> set[int]:
        check_responses(backends[0])
        loop.run_until_complete(check_responses_async(backends[1]))
        return sockets()

    def close() -> None:
        check_responses(backends[0])
        asyncio.run(check_responses_async(backends[1]))
        backends[0].close()
        asyncio.run(backends[1].aclose())

    def drop() -> None:
        backends.clear()
        gc.collect()

    def unwind() -> None:
        """Mimics the cleanup in `asyncio.run` when a child calls `sys.exit` inside it."""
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
        os.write(writer, f"{new_id()} {Deadline(10).next_backoff_s(1)} ".encode())

    join(fork(child), fork(child))
    assert len(set(os.read(reader, 1000).split())) == 4


@scenario
def supplied_http_client_is_bound_to_its_first_scope() -> None:
    http = httpx.Client(transport=httpx.HTTPTransport())
    backend = sync_backend(http=http)
    join(fork(lambda: check_responses(backend)))
    check_responses(backend)

    def child() -> None:
        for client in (backend, sync_backend(http=http)):
            with expect_sharing_error():
                check_responses(client)

    join(fork(child))
    backend.close()
    assert not http.is_closed
    other = async_backend(http=httpx.AsyncClient(transport=httpx.AsyncHTTPTransport()))
    asyncio.run(check_responses_async(other))
    with expect_sharing_error():
        asyncio.run(check_responses_async(other))


@scenario
def threads_get_their_own_responses() -> None:
    before = sockets()
    with sync_backend() as backend, ThreadPoolExecutor(48) as pool:
        list(pool.map(lambda _: check_responses(backend, 10), range(48)))
    assert sockets() == before


@scenario
def event_loops_close_their_connections_on_shutdown() -> None:
    gc.disable()
    backend, before = async_backend(), sockets()
    for _ in range(3):
        asyncio.run(check_responses_async(backend, 40))
        assert sockets() == before
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: asyncio.run(check_responses_async(backend, 5)), range(20)))
    assert sockets() == before


@scenario
def abandoned_loops_and_clients_leak_no_connections() -> None:
    backend, before = async_backend(), sockets()
    asyncio.new_event_loop().run_until_complete(check_responses_async(backend))
    gc.collect()
    assert sockets() == before

    async def drop_a_client() -> None:
        before, deadline = sockets(), time.monotonic() + TIMEOUT_S
        await check_responses_async(async_backend())
        while sockets() != before:
            assert time.monotonic() < deadline
            gc.collect()
            await asyncio.sleep(0)

    asyncio.run(drop_a_client())


@scenario
def cancelled_call_does_not_leak_its_response() -> None:
    backend, before = async_backend(), sockets()

    async def main() -> None:
        # Cancel a read and a mutation after every possible number of loop iterations.
        for steps in range(60):
            for call in (backend.get_user("cancelled"), backend.remove_member("room", "cancelled")):
                task = asyncio.ensure_future(call)
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                await check_responses_async(backend)

    asyncio.run(main())
    gc.collect()
    assert sockets() == before


if __name__ == "__main__":
    # Since Python 3.12, forking a process with threads is deprecated. Servers still do it.
    warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
    SCENARIOS[sys.argv[1]]()
