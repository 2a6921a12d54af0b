"""Tests copying an AI SDK response into a room with `relay`."""

import asyncio
import contextlib
import functools
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, ParamSpec

import httpx
import pytest
from support import SECRET, TIMEOUT_S, Node, Proxy, until

from ringpost import AsyncBackend, Backend, Rejection, drain_relays, relay, text_of
from ringpost._ai.fit import OMITTED, OMITTED_OUTPUT

P = ParamSpec("P")
QUESTION = {"id": "q", "role": "user", "parts": [{"type": "text", "text": "Où? 🙂"}]}
BODY = {"trigger": "submit-message", "messages": [QUESTION]}
START, FINISH = {"type": "start", "messageId": "a"}, {"type": "finish"}
FAILURE = {"type": "error", "errorText": "An error occurred."}
KEEP_ALIVE = ": keep-alive\n\n"
TEXT_START = {"type": "text-start", "id": "t"}


def delta(text: str) -> dict[str, str]:
    return {"type": "text-delta", "id": "t", "delta": text}


ANSWER = [START, TEXT_START, delta("Pa"), delta("ris\u2028🙂"), {"type": "text-end", "id": "t"}, FINISH]


def asynchronous(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*arguments: P.args, **fixtures: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*arguments, **fixtures), TIMEOUT_S))

    return run


async def model(*items: Any) -> AsyncIterator[Any]:
    """Yields chunks, waits for events and raises exceptions."""
    for item in items:
        if isinstance(item, Exception):
            raise item
        if isinstance(item, asyncio.Event):
            await item.wait()
        else:
            yield item


def never_called() -> Any:
    pytest.fail("the model was called")


async def read(events: AsyncIterator[str]) -> list[Any]:
    *data, last = [event.removeprefix("data: ") async for event in events if event != KEEP_ALIVE]
    assert last == "[DONE]\n\n"
    return [json.loads(chunk) for chunk in data]


class Chat:
    """A room whose only member is Ann."""

    def __init__(self, url: str, observer: Backend, room: str) -> None:
        observer.add_member(room, "ann")
        self.url, self.observer, self.room = url, observer, room
        self.errors: list[Exception] = []

    @functools.cached_property
    def backend(self) -> AsyncBackend:
        return AsyncBackend(self.url, api_key=SECRET)

    async def start(self, stream: Any, **options: Any) -> Any:
        options = {"user": "ann", "body": BODY, "message_bytes_max": 16384, **options}
        return await relay(self.backend, stream, room=self.room, on_error=self.errors.append, **options)

    async def ask(self, *items: Any, **options: Any) -> list[Any]:
        return await read(await self.start(model(*items), **options))

    async def rejection(self, **options: Any) -> int:
        with pytest.raises(Rejection) as caught:
            await self.start(never_called, **options)
        return caught.value.status

    def messages(self) -> list[Any]:
        return list(self.observer.get_room_messages(self.room)["messages"])

    async def until_answer(self, condition: Callable[[Any], object]) -> Any:
        await asyncio.to_thread(until, lambda: any(map(condition, self.messages()[1:])))
        return self.messages()[-1]


@pytest.fixture
def chat(node: Node, observer: Backend, room: str) -> Chat:
    return Chat(node.admin, observer, room)


@asynchronous
async def test_passes_chunks_through_and_stores_the_turn_like_javascript(chat: Chat) -> None:
    link = {"type": "file", "mediaType": "text/html", "url": " java\tscript:alert(1)"}
    assert await chat.ask(*ANSWER) == ANSWER
    question, answer = chat.messages()
    # The key that the JavaScript library derives for this request.
    assert question["id"] == answer["id"] == "31716696c1414a07b868eafa937cd388"
    assert (question["from"], question["body"]) == ("ann", {"id": "q", "parent": None, "parts": QUESTION["parts"]})
    header, *parts = answer["body"]
    assert header.pop("run")
    assert header == {"type": "ringpost-answer", "askedBy": "ann", "request": question["id"], "parent": "q"}
    assert parts == [START, TEXT_START, {"type": "text-delta", "id": "t", "text": "Paris\u2028🙂"}, *ANSWER[-2:]]
    assert (answer["from"], answer.get("state"), chat.errors) == ("assistant", None, [])

    await chat.ask(body={"message": {"id": "r", "parts": [link, None], "metadata": 1, "tag": 2}})
    assert chat.messages()[2]["body"] == {"id": "r", "parts": [], "metadata": 1, "extra": {"tag": 2}}


@asynchronous
async def test_reads_events_that_are_split_anywhere_and_adds_a_missing_message_id(chat: Chat) -> None:
    events = [f"data: {json.dumps(chunk, ensure_ascii=False)}\r\n\r\n" for chunk in ANSWER[1:]]
    pieces = [bytes([byte]) for byte in "".join(events[1:]).encode()]
    start, *rest = await chat.ask(": comment\n\n", events[0], *pieces, "data: [DONE]\n\n")
    assert rest == ANSWER[1:]
    assert start["messageId"].startswith("ringpost-") and chat.messages()[1]["body"][1] == start


@asynchronous
async def test_sends_keep_alives_while_the_model_is_silent(chat: Chat) -> None:
    resumed = asyncio.Event()
    events = await chat.start(model(resumed, *ANSWER))
    assert [await anext(events), await anext(events)] == [KEEP_ALIVE] * 2
    resumed.set()
    assert await read(events) == ANSWER


@asynchronous
async def test_rejects_a_request_before_calling_the_model(chat: Chat) -> None:
    malformed: list[object] = [None, {}, {"messages": [QUESTION, 1]}]
    for body in [*malformed, {"message": {**QUESTION, "metadata": float("nan")}}]:
        assert await chat.rejection(body=body) == 400
    for user in ("eve", "assistant", ""):
        assert await chat.rejection(user=user) == 403
    assert (
        await chat.rejection(body={"message": {**QUESTION, "metadata": "a" * 20_000}}, message_bytes_max=65536) == 413
    )
    assert not chat.messages()
    await chat.ask(*ANSWER)
    assert await chat.rejection() == 409


@asynchronous
async def test_a_failed_turn_ends_in_an_error_and_can_be_retried(chat: Chat) -> None:
    error = RuntimeError("secret")
    assert await chat.ask(START, error) == [START, FAILURE]
    assert (chat.messages()[1]["body"][-1], chat.messages()[1].get("state"), chat.errors) == (FAILURE, None, [error])
    with pytest.raises(ZeroDivisionError):
        await chat.start(lambda: 1 / 0)
    assert chat.messages()[2]["body"][1:] == [FAILURE]
    assert await chat.ask(*ANSWER) == ANSWER


@asynchronous
async def test_an_approved_tool_runs_once_even_if_the_response_fails(chat: Chat) -> None:
    decision = {"toolCallId": "c", "state": "approval-responded", "approval": {"id": "p", "approved": True}}
    answer = {"id": "a", "role": "assistant", "parts": [{"type": "tool-pay", "input": 1, **decision}]}
    body = {"trigger": "submit-message", "messageId": "a", "messages": [QUESTION, answer]}
    assert await chat.ask({"type": "start"}, RuntimeError(), body=body) == [START, FAILURE]
    assert chat.messages()[0]["body"] == {"continues": "a", "decisions": [decision]}
    assert await chat.rejection(body=body) == 409


@pytest.mark.parametrize("is_started", [True, False])
@asynchronous
async def test_stop_cancels_the_source(chat: Chat, is_started: bool) -> None:
    cancelled = asyncio.Event()

    async def block() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async def stream() -> AsyncIterator[Any]:
        yield START
        await block()

    starting = asyncio.create_task(chat.start(stream if is_started else block, timeout_s=3))
    target = (await chat.until_answer(lambda answer: len(answer["body"]) > is_started))["id"]
    chat.observer.send(
        {"type": "cancel", "from": "ann", "to": {"room": chat.room}, "author": "assistant", "target": target}
    )
    assert await read(await starting) == [START] * is_started + [{"type": "abort"}]
    assert cancelled.is_set() and not chat.errors


@asynchronous
async def test_the_copy_continues_after_the_browser_disconnects(chat: Chat) -> None:
    disconnected = asyncio.Event()
    async with contextlib.aclosing(await chat.start(model(START, disconnected, *ANSWER[1:]))) as events:
        await anext(events)
    disconnected.set()
    assert (await chat.until_answer(lambda answer: "state" not in answer))["body"][-1] == FINISH


@asynchronous
async def test_draining_waits_for_a_response_whose_browser_has_disconnected(chat: Chat) -> None:
    resumed = asyncio.Event()
    async with contextlib.aclosing(await chat.start(model(START, resumed, *ANSWER[1:]))) as events:
        await anext(events)
    # Another event loop has nothing to wait for, and a timeout does not stop the response.
    await asyncio.to_thread(asyncio.run, drain_relays())
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(drain_relays(), 0.05)
    resumed.set()
    await drain_relays()
    answer = chat.messages()[-1]
    assert (answer.get("state"), answer["body"][-1]) == (None, FINISH)


@pytest.mark.parametrize("user", ["ann", "eve"])
@asynchronous
async def test_the_model_starts_during_an_outage_and_the_claim_follows(chat: Chat, proxy: Proxy, user: str) -> None:
    chat.url, proxy.faults = proxy.url, [lambda _: httpx.Response(503)] * 100
    finish = asyncio.Event()
    events = await chat.start(model(START, finish, FINISH), user=user)
    assert "start" in await anext(events)
    proxy.faults = []
    if user == "ann":
        finish.set()
        assert await read(events) == [FINISH]
        await drain_relays()
        assert chat.messages()[1]["body"][1:] == [START, FINISH]
    else:
        assert await read(events) == [FAILURE, {"type": "abort"}]


@asynchronous
async def test_a_failing_moderation_callback_is_not_an_outage(chat: Chat, proxy: Proxy) -> None:
    def fail_as_user(request: httpx.Request) -> httpx.Response:
        return httpx.Response(503) if b"as_user" in request.content else proxy.forward(request)

    proxy.faults = [fail_as_user] * 1000
    chat.backend = AsyncBackend(proxy.url, api_key=SECRET).with_timeout(0.2)
    assert await chat.rejection() == 503
    assert not chat.messages()


@asynchronous
async def test_a_lost_room_does_not_affect_the_browser(chat: Chat) -> None:
    failed = asyncio.Event()
    events = await chat.start(model(START, failed, FINISH))
    chat.observer.erase_room(chat.room)
    await asyncio.to_thread(until, lambda: chat.errors)
    failed.set()
    assert await read(events) == [START, FINISH]


@asynchronous
async def test_retries_a_response_that_contains_an_error_once(chat: Chat) -> None:
    for _ in range(2):
        await chat.ask(START, FAILURE, FINISH)
    assert await chat.ask(*ANSWER) == ANSWER
    assert await chat.rejection() == 409


@asynchronous
async def test_accepts_requests_without_a_prompt_or_a_usable_parent(chat: Chat) -> None:
    await chat.ask(*ANSWER, body={"messages": []})
    await chat.ask(*ANSWER, body={"messages": [{"id": ""}, QUESTION]})
    await chat.ask(*ANSWER, body={"trigger": "regenerate-message"})
    bodies = [message["body"] for message in chat.messages()]
    assert bodies[::2] == [{"parts": []}, {"id": "q", "parts": QUESTION["parts"]}, {"parts": []}]
    places = [{key: body[0][key] for key in ("parent", "regenerates") if key in body[0]} for body in bodies[1::2]]
    assert places == [{}, {"parent": "q"}, {"regenerates": None}]


@asynchronous
async def test_a_lost_receipt_is_not_mistaken_for_a_duplicate(chat: Chat, proxy: Proxy) -> None:
    chat.url, proxy.faults = proxy.url, [proxy.forward, proxy.drop_response]
    assert await chat.ask(*ANSWER) == ANSWER
    assert len(chat.messages()) == 2


@asynchronous
async def test_a_failed_copy_does_not_affect_the_browser_or_look_like_stop(chat: Chat, proxy: Proxy) -> None:
    chat.url, proxy.faults = proxy.url, [proxy.forward, proxy.forward, lambda _: httpx.Response(401)]
    failed = asyncio.Event()
    events = await chat.start(model(START, failed, FINISH))
    await asyncio.to_thread(until, lambda: chat.errors)
    failed.set()
    assert await read(events) == [START, FINISH]
    assert chat.messages()[1]["state"] == "open"


@asynchronous
async def test_large_parts_reach_the_browser_and_are_replaced_in_the_room(chat: Chat) -> None:
    async def upload(_: object) -> str:
        return "https://example.com/file"

    file = {"type": "file", "mediaType": "image/png", "url": "data:," + "a" * 600_000}
    output = {"type": "tool-output-available", "toolCallId": "c", "output": "a" * 600_000}
    long = {"type": "data-long", "data": "🙂" * 5000}
    updates = [{"type": "data-count", "id": "n", "data": number} for number in range(100)]
    transient = {"type": "data-status", "data": 1, "transient": True}
    chunks = [START, file, output, long, transient, *updates, TEXT_START, *[delta("a" * 10_000)] * 60, FINISH]
    assert await chat.ask(*chunks, body={"message": {**QUESTION, "parts": [file]}}, upload=upload) == chunks

    # The response fills a page of its own.
    last = chat.messages()[-1]
    answer = last["body"]
    page: Any = chat.observer.get_room_messages(chat.room, around_from="ann", around_id=last["id"], limit=1)
    assert page["messages"][0]["body"]["parts"] == [answer[2]] == [{**file, "url": "https://example.com/file"}]
    assert answer[3] == {"type": "tool-output-error", "toolCallId": "c", "errorText": OMITTED_OUTPUT}
    assert (json.loads(answer[4]["text"]), answer[4]["length"]) == (long, len(answer[4]["text"]) + 5000)
    assert transient not in answer and len(answer) < 30
    assert text_of(answer).endswith(f"a\n\n{OMITTED}") and answer[-1] == FINISH
    assert not chat.errors
