"""Shared fixtures.

A test that uses `connect` or `backend` runs twice: with `Backend`, and with `AsyncBackend`.
"""

import asyncio
import contextlib
import functools
import uuid
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, cast

import httpx
import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from support import SECRET, TIMEOUT_S, Connect, Node, Proxy, cluster, server

from ringpost import AsyncBackend, Backend, Delta


class Blocking:
    """Wraps an `AsyncBackend` in the blocking interface of `Backend`."""

    def __init__(self, portal: BlockingPortal, backend: AsyncBackend) -> None:
        self._portal: Any = portal
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._backend, name)
        return lambda *arguments, **options: self._portal.call(functools.partial(method, *arguments, **options))

    def pipe(self, source: Iterable[Delta], **options: Any) -> Any:
        async def deltas() -> AsyncIterator[Delta]:
            batches = ([delta] for delta in source)
            while batch := await asyncio.to_thread(lambda: next(batches, None)):
                yield batch[0]

        return self._portal.call(lambda: self._backend.pipe(deltas(), **options))

    @contextlib.contextmanager
    def tail(self, **query: Any) -> Iterator[Any]:
        with self._portal.wrap_async_context_manager(self._backend.tail(**query)) as activities:
            yield iter(lambda: self._portal.call(activities.__anext__), None)


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    with start_blocking_portal() as portal, contextlib.ExitStack() as stack:

        def connect(*urls: str, **options: Any) -> Backend:
            options = {"api_key": SECRET, "timeout_s": TIMEOUT_S, **options}
            if request.param == "sync":
                return stack.enter_context(Backend(urls, **options))
            backend = stack.enter_context(portal.wrap_async_context_manager(AsyncBackend(urls, **options)))
            return cast(Backend, Blocking(portal, backend))

        yield connect


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with a message size limit below the default, which `pipe` must discover."""
    with cluster(tmp_path_factory.mktemp("node"), 1, "--max-message-bytes=16384") as (node,):
        yield node


@pytest.fixture
def backend(connect: Connect, node: Node) -> Backend:
    return connect(node.admin)


@pytest.fixture(scope="session")
def observer(node: Node) -> Iterator[Backend]:
    """A second client, independent of the one under test."""
    with Backend(node.admin, api_key=SECRET) as backend:
        yield backend


@pytest.fixture
def proxy(node: Node) -> Iterator[Proxy]:
    with httpx.Client(base_url=node.admin, timeout=TIMEOUT_S, trust_env=False) as http:
        proxy = Proxy(http)
        with server(proxy.handle) as proxy.url:
            yield proxy


@pytest.fixture
def room() -> str:
    return uuid.uuid4().hex
