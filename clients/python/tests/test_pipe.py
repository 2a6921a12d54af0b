"""Answers that grow."""

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import anyio
import httpx
import pytest
from support import PATIENCE_S, SECRET, Connect, Node, Proxy, bodies, fails, until

from ringpost import AsyncBackend, Backend, Delta


def stored(backend: Backend, room: str) -> tuple[Any, str | None]:
    (message,) = backend.get_room_messages(room)["messages"]
    return message["body"], message.get("state")


def press_stop(backend: Backend, room: str) -> None:
    until(lambda: any(bodies(backend, room)))
    backend.send({"type": "cancel", "from": "ann", "to": {"room": room}, "author": "bot", "target": "a"})


def test_deltas_are_joined_for_40_ms(connect: Connect, proxy: Proxy, other: Backend, room: str) -> None:
    def model() -> Iterator[str]:
        for _ in range(200):
            time.sleep(0.002)  # The pace of the model.
            yield "a"

    backend, began = connect(proxy.url), time.monotonic()
    assert backend.pipe(model(), from_="bot", to={"room": room}).ended == "done"
    assert len(proxy.requests) <= 3 + (time.monotonic() - began) / 0.04
    assert stored(other, room) == ("a" * 200, None)


def test_parts_and_long_texts_are_split_and_arrive_once(connect: Connect, proxy: Proxy, room: str) -> None:
    long = "".join(f'{number}"\n\x01🙂' for number in range(6000))
    tools = [{"type": "tool", "input": str(number) * 5000} for number in range(9)]
    source: list[Delta] = ["a", "b", {"type": "reasoning", "text": long}, long, *tools, "", "c", "d"]
    proxy.faults = [proxy.lose_answer, proxy.forward, proxy.forward] * 6
    backend = connect(proxy.url)
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "done"
    first, last = ({"type": "text", "text": text} for text in ("ab", "cd"))
    assert stored(backend, room) == ([first, {"type": "reasoning", "text": long * 2}, *tools, last], None)


def test_an_endless_source_ends_when_the_message_is_full(backend: Backend, room: str) -> None:
    assert backend.pipe(itertools.repeat("a" * 999), from_="bot", to={"room": room}).ended == "too_large"
    body, state = stored(backend, room)
    assert (len(body), state) == (512 * 1024, "cancelled")


def test_a_part_that_cannot_be_split_ends_the_message(backend: Backend, room: str) -> None:
    source = [{"small": "a"}, {"large": "a" * 20_000}, {"small": "b"}]
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "too_large"
    assert stored(backend, room) == (source[:1], "cancelled")


def test_the_source_waits_while_appends_fail(connect: Connect, proxy: Proxy, other: Backend, room: str) -> None:
    proxy.faults = [proxy.forward, *[lambda _: httpx.Response(503)] * 4, lambda _: httpx.Response(401)]
    source = iter(["a" * 1024] * 1000)
    with fails("unauthorized"):
        connect(proxy.url).pipe(source, from_="bot", to={"room": room})
    assert len(list(source)) >= 1000 - 2 * 64
    assert stored(other, room) == ("", "cancelled")


def test_a_tool_call_may_outlast_the_timeout(backend: Backend, other: Backend, room: str) -> None:
    def model() -> Iterator[str]:
        # A message that nobody keeps alive is the clock. It has more time, since a node notices timeouts late.
        other.send({"from": "bot", "to": {"room": f"{room}-2"}, "body": "", "open": True, "timeout_s": 5})
        until(lambda: stored(other, f"{room}-2")[1] == "timed_out")
        yield "late"

    assert backend.pipe(model(), from_="bot", to={"room": room}, timeout_s=3).ended == "done"
    assert stored(other, room) == ("late", None)


def test_a_source_that_raises_leaves_its_text_cancelled(backend: Backend, other: Backend, room: str) -> None:
    def model() -> Iterator[str]:
        yield from "so far"
        other.get_room_data(room)

    with fails("not_found"):
        backend.pipe(model(), from_="bot", to={"room": room})
    assert stored(other, room) == ("so far", "cancelled")


def test_a_part_needs_a_body_that_is_a_list(backend: Backend, room: str) -> None:
    with pytest.raises(TypeError, match=r"body=\[\]"):
        backend.pipe([{"type": "tool"}], from_="bot", to={"room": room})


def test_the_model_does_not_begin_without_an_open_message(backend: Backend, room: str) -> None:
    source = iter(["unread"])
    with fails("bad_request"):
        backend.pipe(source, from_="", to={"room": room})
    first = backend.pipe([], from_="bot", to={"user": room})
    assert backend.pipe(source, from_="bot", to={"user": room}, id=first.id).ended == "closed"
    assert list(source) == ["unread"]


def test_stop_wakes_and_closes_a_source_that_blocks(other: Backend, room: str) -> None:
    stopped = threading.Event()

    def model() -> Iterator[str]:
        yield "before"
        press_stop(other, room)
        stopped.wait(PATIENCE_S)
        yield from "after"

    source = model()
    assert other.pipe(source, from_="bot", to={"room": room}, id="a", on_stop=stopped.set).ended == "cancelled"
    assert stopped.is_set() and not list(source)
    assert stored(other, room) == ("before", "cancelled")


@pytest.mark.parametrize("cause", ["stop", "task", "scope"])
def test_an_asynchronous_source_is_aborted_where_it_waits(cause: str, node: Node, other: Backend, room: str) -> None:
    """A scope of anyio, as Starlette has around a request, also cancels each `await` of the cleanup."""
    waiting, aborted = asyncio.Event(), asyncio.Event()

    async def model() -> AsyncIterator[str]:
        try:
            yield "before"
            waiting.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(lambda: None)  # A cleanup that takes its time, like that of a connection.
            aborted.set()

    async def answer(backend: AsyncBackend, scope: anyio.CancelScope) -> str:
        with scope:
            return (await backend.pipe(model(), from_="bot", to={"room": room}, id="a")).ended
        return "left"

    async def main() -> None:
        async with AsyncBackend(node.admin, api_key=SECRET) as backend:
            task = asyncio.create_task(answer(backend, scope := anyio.CancelScope()))
            await waiting.wait()
            if cause == "stop":
                await asyncio.to_thread(press_stop, other, room)
                assert await task == "cancelled"
            elif cause == "task":
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
            else:
                scope.cancel()
                assert await task == "left"
                await asyncio.to_thread(until, lambda: stored(other, room)[1] != "open")
            await aborted.wait()

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))
    assert stored(other, room) == ("before", "cancelled")


def test_an_asynchronous_source_that_is_not_waiting_is_closed_in_its_task(node: Node, room: str) -> None:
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

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))
