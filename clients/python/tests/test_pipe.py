"""Tests streaming responses with `pipe`."""

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import anyio
import httpx
import pytest
from support import SECRET, TIMEOUT_S, Connect, Node, Proxy, bodies, fails, until

from ringpost import AsyncBackend, Backend, Delta


def stored(backend: Backend, room: str) -> tuple[Any, str | None]:
    (message,) = backend.get_room_messages(room)["messages"]
    return message["body"], message.get("state")


def press_stop(backend: Backend, room: str) -> None:
    until(lambda: any(bodies(backend, room)))
    backend.send({"type": "cancel", "from": "ann", "to": {"room": room}, "author": "bot", "target": "a"})


def test_coalesces_deltas_for_40_ms(connect: Connect, proxy: Proxy, observer: Backend, room: str) -> None:
    def model() -> Iterator[str]:
        for _ in range(200):
            time.sleep(0.002)  # Simulates the model's token rate.
            yield "a"

    backend, started_at = connect(proxy.url), time.monotonic()
    assert backend.pipe(model(), from_="bot", to={"room": room}).ended == "done"
    assert len(proxy.requests) <= 3 + (time.monotonic() - started_at) / 0.04
    assert stored(observer, room) == ("a" * 200, None)


def test_parts_and_long_texts_are_split_and_arrive_once(connect: Connect, proxy: Proxy, room: str) -> None:
    long = "".join(f'{number}"\n\x01🙂' for number in range(6000))
    tools = [{"type": "tool", "input": str(number) * 5000} for number in range(9)]
    source: list[Delta] = ["a", "b", {"type": "reasoning", "text": long}, long, *tools, "", "c", "d"]
    proxy.faults = [proxy.drop_response, proxy.forward, proxy.forward] * 6
    backend = connect(proxy.url)
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "done"
    first, last = ({"type": "text", "text": text} for text in ("ab", "cd"))
    assert stored(backend, room) == ([first, {"type": "reasoning", "text": long * 2}, *tools, last], None)


def test_stops_an_endless_source_when_the_message_is_full(backend: Backend, room: str) -> None:
    assert backend.pipe(itertools.repeat("a" * 999), from_="bot", to={"room": room}).ended == "too_large"
    body, state = stored(backend, room)
    assert (len(body), state) == (512 * 1024, "cancelled")


def test_oversized_part_ends_the_message(backend: Backend, room: str) -> None:
    source = [{"small": "a"}, {"large": "a" * 20_000}, {"small": "b"}]
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "too_large"
    assert stored(backend, room) == (source[:1], "cancelled")


def test_pauses_the_source_while_appends_fail(connect: Connect, proxy: Proxy, observer: Backend, room: str) -> None:
    proxy.faults = [proxy.forward, *[lambda _: httpx.Response(503)] * 4, lambda _: httpx.Response(401)]
    source = iter(["a" * 1024] * 1000)
    with fails("unauthorized"):
        connect(proxy.url).pipe(source, from_="bot", to={"room": room})
    assert len(list(source)) >= 1000 - 2 * 64
    assert stored(observer, room) == ("", "cancelled")


def test_keepalives_let_a_tool_call_outlast_the_timeout(backend: Backend, observer: Backend, room: str) -> None:
    def model() -> Iterator[str]:
        # Use a second message with no keepalive as the clock. Its timeout is longer, because nodes
        # detect timeouts late.
        observer.send({"from": "bot", "to": {"room": f"{room}-2"}, "body": "", "open": True, "timeout_s": 5})
        until(lambda: stored(observer, f"{room}-2")[1] == "timed_out")
        yield "late"

    assert backend.pipe(model(), from_="bot", to={"room": room}, timeout_s=3).ended == "done"
    assert stored(observer, room) == ("late", None)


def test_source_exception_cancels_the_message_and_keeps_its_text(
    backend: Backend, observer: Backend, room: str
) -> None:
    def model() -> Iterator[str]:
        yield from "so far"
        observer.get_room_data(room)

    with fails("not_found"):
        backend.pipe(model(), from_="bot", to={"room": room})
    assert stored(observer, room) == ("so far", "cancelled")


def test_parts_require_a_list_body(backend: Backend, room: str) -> None:
    with pytest.raises(TypeError, match=r"body=\[\]"):
        backend.pipe([{"type": "tool"}], from_="bot", to={"room": room})


def test_does_not_read_the_source_until_the_message_is_open(backend: Backend, room: str) -> None:
    source = iter(["unread"])
    with fails("bad_request"):
        backend.pipe(source, from_="", to={"room": room})
    first = backend.pipe([], from_="bot", to={"user": room})
    assert backend.pipe(source, from_="bot", to={"user": room}, id=first.id).ended == "closed"
    assert list(source) == ["unread"]


def test_stop_wakes_and_closes_a_blocked_source(observer: Backend, room: str) -> None:
    stopped = threading.Event()

    def model() -> Iterator[str]:
        yield "before"
        press_stop(observer, room)
        stopped.wait(TIMEOUT_S)
        yield from "after"

    source = model()
    assert observer.pipe(source, from_="bot", to={"room": room}, id="a", on_stop=stopped.set).ended == "cancelled"
    assert stopped.is_set() and not list(source)
    assert stored(observer, room) == ("before", "cancelled")


@pytest.mark.parametrize("cause", ["stop", "task", "scope"])
def test_cancels_an_async_source_at_its_await(cause: str, node: Node, observer: Backend, room: str) -> None:
    """An anyio cancel scope, which Starlette puts around requests, also cancels cleanup code."""
    waiting, aborted = asyncio.Event(), asyncio.Event()

    async def model() -> AsyncIterator[str]:
        try:
            yield "before"
            waiting.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(lambda: None)  # Slow cleanup, like closing a connection.
            aborted.set()

    async def respond(backend: AsyncBackend, scope: anyio.CancelScope) -> str:
        with scope:
            return (await backend.pipe(model(), from_="bot", to={"room": room}, id="a")).ended
        return "left"

    async def main() -> None:
        async with AsyncBackend(node.admin, api_key=SECRET) as backend:
            task = asyncio.create_task(respond(backend, scope := anyio.CancelScope()))
            await waiting.wait()
            if cause == "stop":
                await asyncio.to_thread(press_stop, observer, room)
                assert await task == "cancelled"
            elif cause == "task":
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
            else:
                scope.cancel()
                assert await task == "left"
                await asyncio.to_thread(until, lambda: stored(observer, room)[1] != "open")
            await aborted.wait()

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
    assert stored(observer, room) == ("before", "cancelled")


def test_closes_a_suspended_async_source_in_its_own_task(node: Node, room: str) -> None:
    tasks = []

    async def model() -> AsyncIterator[Delta]:
        tasks.append(asyncio.current_task())
        try:
            while True:
                yield {"large": "a" * 20_000}
        finally:
            await asyncio.to_thread(lambda: None)
            tasks.append(asyncio.current_task())

    async def main() -> None:
        async with AsyncBackend(node.admin, api_key=SECRET) as backend:
            assert (await backend.pipe(model(), from_="bot", to={"room": room}, body=[])).ended == "too_large"
            assert tasks == [tasks[0]] * 2

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
