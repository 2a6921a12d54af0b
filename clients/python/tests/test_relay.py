"""Tests copying an AI SDK response into a room with `relay`."""

import asyncio
import contextlib
import errno
import functools
import json
import socket
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, ParamSpec

import httpx
import pytest
from support import SECRET, TIMEOUT_S, Node, Proxy, cluster, server, until

from ringpost import AsyncBackend, Backend, Rejection, drain_relays, relay, text_of
from ringpost._ai.chunks import pick
from ringpost._ai.fit import OMITTED, OMITTED_OUTPUT
from ringpost._ai.relay import USER_CLAIMS_MAX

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
APPROVAL_REQUEST = {"type": "tool-approval-request", "toolCallId": "c", "approvalId": "p"}
DECISION = {"toolCallId": "c", "state": "approval-responded", "approval": {"id": "p", "approved": True}}
APPROVED = {"id": "a", "role": "assistant", "parts": [{"type": "tool-pay", "input": 1, **DECISION}]}
APPROVAL = {"trigger": "submit-message", "messageId": "a", "messages": [QUESTION, APPROVED]}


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


@pytest.fixture
def dead_url() -> Iterator[str]:
    """The URL of a port that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@asynchronous
async def test_skips_null_deltas(chat: Chat) -> None:
    null = {**delta(""), "delta": None}
    assert await chat.ask(None, *ANSWER[:3], null, None, *ANSWER[3:]) == ANSWER
    assert (text_of(chat.messages()[1]["body"]), chat.errors) == ("Paris\u2028🙂", [])


@pytest.mark.parametrize(
    "arguments",
    [{"stream": ANSWER}, {"timeout_s": 0}, {"timeout_s": 1.5}, {"assistant": ""}, {"response_bytes_max": None}],
)
@asynchronous
async def test_invalid_arguments_store_nothing(chat: Chat, arguments: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError)):
        await chat.start(**{"stream": never_called, **arguments})
    assert chat.messages() == []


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
    await chat.ask(START, APPROVAL_REQUEST)
    assert await chat.ask({"type": "start"}, RuntimeError(), body=APPROVAL) == [START, FAILURE]
    assert chat.messages()[2]["body"] == {"continues": "a", "decisions": [DECISION]}
    assert await chat.rejection(body=APPROVAL) == 409


@asynchronous
async def test_only_the_user_who_asked_can_decide_a_tool_call(chat: Chat) -> None:
    chat.observer.add_member(chat.room, "bob")
    assert await chat.rejection(body=APPROVAL) == 403, "no response has asked for this approval"
    await chat.ask(START, {**APPROVAL_REQUEST, "signature": "a" * 9000})
    # Bob imitates a response, and pushes Ann's response off the first page.
    header = {"type": "ringpost-answer", "askedBy": "bob"}
    for _ in range(12):
        chat.observer.send({"from": "bob", "to": {"room": chat.room}, "body": [header, START, APPROVAL_REQUEST]})
    stored = chat.messages()

    later = {**QUESTION, "id": "r"}
    output = {"type": "tool-pay", "toolCallId": "c", "state": "output-available", "output": 1}
    for body in [
        APPROVAL,
        {"message": {**APPROVED, "id": "renamed"}},
        {"message": {**APPROVED, "parts": [output]}},
        {"message": {**APPROVED, "id": "b", "parts": [{**DECISION, "toolCallId": {}}]}},
        {**APPROVAL, "trigger": "regenerate-message"},
        {**APPROVAL, "messageId": "q"},
        {"messages": [], "message": APPROVED},
        {"messages": [APPROVED, later]},
        {"messages": [{**APPROVED, "parts": [{**DECISION, "toolCallId": "invented"}]}, later]},
    ]:
        assert await chat.rejection(user="bob", body=body) == 403, body
    assert chat.messages() == stored

    assert await chat.ask(*ANSWER, body=APPROVAL) == ANSWER
    # pydantic-ai would run her call again, unless Bob's history has its outcome.
    assert await chat.rejection(user="bob", body={"messages": [APPROVED, later]}) == 403
    settled = {**APPROVED, "parts": [{**DECISION, **output}]}
    assert await chat.ask(*ANSWER, user="bob", body={"messages": [settled, later]}) == ANSWER


@asynchronous
async def test_nothing_is_uploaded_or_read_before_the_permission_check(chat: Chat, proxy: Proxy) -> None:
    chat.url = proxy.url
    file = {"type": "file", "mediaType": "image/png", "url": "data:," + "a" * 20_000}
    for body in ({"message": {**QUESTION, "parts": [file]}}, APPROVAL):
        assert await chat.rejection(user="eve", body=body, upload=lambda _: never_called()) == 403
    assert [request.method for request in proxy.requests] == ["POST", "POST"]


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


@asynchronous
async def test_an_outage_rejects_a_request_unless_the_app_opts_in(chat: Chat, dead_url: str) -> None:
    chat.backend = AsyncBackend([dead_url, dead_url.replace("127.0.0.1", "localhost")], timeout_s=0.2)
    assert await chat.rejection() == 503
    assert await chat.rejection(body=APPROVAL, run_if_unavailable=True) == 503
    assert await chat.rejection(user="assistant", run_if_unavailable=True) == 403
    chat.errors.clear()
    assert await chat.ask(*ANSWER, run_if_unavailable=True) == ANSWER
    assert len(chat.errors) == 1


@asynchronous
async def test_a_lost_owner_or_quorum_is_an_outage(tmp_path: Path) -> None:
    flags = ("--partitions=256", "--replicas=1", "--min-replicas=1")
    with cluster(tmp_path, 3, *flags) as nodes, Backend(nodes[0].admin, api_key=SECRET) as observer:

        def chat_on(owner: str) -> Chat:
            rooms = (f"room{number}" for number in range(1000))
            room = next(room for room in rooms if observer.get_room(room, details=True).get("owner") == owner)
            return Chat(nodes[0].admin, observer, room)

        kept, lost = chat_on("n1"), chat_on("n3")
        nodes[2].process.kill()
        until(lambda: observer.cluster()["partitions"]["unavailable"])
        assert await lost.ask(*ANSWER, run_if_unavailable=True) == ANSWER
        assert await kept.rejection(user="eve", run_if_unavailable=True) == 403
        nodes[1].process.kill()
        until(lambda: not observer.cluster()["quorum"])
        assert await kept.ask(*ANSWER, run_if_unavailable=True) == ANSWER
        assert lost.errors and kept.errors


@pytest.mark.parametrize(("unavailable", "room_status"), [(1, 404), (1, None), (0, 503)])
@asynchronous
async def test_a_busy_room_is_not_an_outage(chat: Chat, unavailable: int, room_status: int | None) -> None:
    def respond(request: httpx.Request) -> httpx.Response | None:
        if request.url.path == "/v1/cluster":
            return httpx.Response(200, json={"quorum": True, "partitions": {"unavailable": unavailable}})
        status = room_status if request.method == "GET" else 503
        error = {"code": "unreachable" if status == 503 else "not_found", "message": "", "retry": status == 503}
        return httpx.Response(status, json={"error": error}) if status else None

    with server(respond) as url:
        chat.backend = AsyncBackend(url, timeout_s=0.2)
        assert await chat.rejection(run_if_unavailable=True) == 503


@asynchronous
async def test_failures_that_a_user_can_provoke_are_not_an_outage(chat: Chat, proxy: Proxy, dead_url: str) -> None:
    async def assert_rejected(*urls: str, **options: Any) -> None:
        chat.backend = AsyncBackend(urls, api_key=SECRET, timeout_s=0.2, **options)
        assert await chat.rejection(run_if_unavailable=True) == 503

    # A failing callback, an overload and a dropped request, while another node is really down.
    failed = {"code": "unreachable", "message": "", "retry": True}
    overload = {**failed, "code": "rate_limited", "retry_after_ms": 10}
    for failure in (httpx.Response(503, json={"error": failed}), httpx.Response(429, json={"error": overload}), None):

        def fail_sends(request: httpx.Request, failure: httpx.Response | None = failure) -> httpx.Response | None:
            return failure if request.method == "POST" else proxy.forward(request)

        proxy.faults = [fail_sends] * 100
        await assert_rejected(dead_url, proxy.url)

    # A proxy that sheds load.
    proxy.faults = [lambda _: httpx.Response(503)] * 100
    await assert_rejected(proxy.url)

    def run_out_of_files(_: httpx.Request) -> httpx.Response:
        raise httpx.ConnectError("") from OSError(errno.EMFILE, "Too many open files")

    await assert_rejected(chat.url, http=lambda: httpx.AsyncClient(transport=httpx.MockTransport(run_out_of_files)))
    assert not chat.messages()


@asynchronous
async def test_a_full_pool_is_not_an_outage(chat: Chat, proxy: Proxy) -> None:
    resumed = threading.Event()

    def hold(request: httpx.Request) -> httpx.Response:
        resumed.wait(TIMEOUT_S)
        return httpx.Response(200)

    proxy.faults = [hold] * 32
    backend = AsyncBackend(proxy.url, api_key=SECRET, attempt_timeout_s=TIMEOUT_S)
    calls = asyncio.gather(*(backend.healthz() for _ in range(32)))
    await asyncio.to_thread(until, lambda: not proxy.faults)
    chat.backend = backend.with_timeout(0.2)
    try:
        assert await chat.rejection(run_if_unavailable=True) == 503
    finally:
        resumed.set()
        await calls


@asynchronous
async def test_a_burst_of_one_user_does_not_hold_up_another(chat: Chat) -> None:
    held: list[httpx.Request] = []
    resumed = asyncio.Event()

    async def hold_eve(request: httpx.Request) -> None:
        if b'"eve"' in request.content:
            held.append(request)
            await resumed.wait()

    async with httpx.AsyncClient(event_hooks={"request": [hold_eve]}, trust_env=False) as http:
        chat.backend = AsyncBackend(chat.url, api_key=SECRET, http=http)
        burst = asyncio.gather(*(chat.rejection(user="eve") for _ in range(40)))
        await asyncio.to_thread(until, lambda: held)
        assert await chat.ask(*ANSWER) == ANSWER
        chat.backend = chat.backend.with_timeout(0.1)
        assert await chat.rejection(user="eve", run_if_unavailable=True) == 503
        assert len(held) == USER_CLAIMS_MAX
        resumed.set()
        assert set(await burst) == {403}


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
async def test_the_transport_places_a_request_that_lacks_its_history(chat: Chat) -> None:
    edit = {"trigger": "submit-message", "messageId": "q", "last": "q"}
    regeneration = {"trigger": "regenerate-message", "last": "q", "base": None}
    cases: list[tuple[object, object, object]] = [
        ({"message": QUESTION, "ringpost": {**edit, "parent": None}}, {"parent": None}, {}),
        # The hint overrides the rest, so this is an edit and not a duplicate of the first request.
        *[({**BODY, "ringpost": {**edit, "parent": "p", "base": "b"}}, {"parent": "p", "base": "b"}, {"base": "b"})]
        * 2,
        ({**BODY, "ringpost": {**edit, "parent": 1, "base": ""}}, {}, {}),
        ({**BODY, "ringpost": {**edit, "last": "other", "parent": "p", "base": "b"}}, {"parent": None}, {}),
        ({"ringpost": regeneration}, {"base": None}, {"base": None}),
    ]
    for body, prompt_place, response_place in cases:
        await chat.ask(*ANSWER, body=body)
        prompt, response = (message["body"] for message in chat.messages()[-2:])
        assert (prompt["id"], pick(prompt, "parent", "base")) == ("q", prompt_place)
        assert (response[0]["parent"], pick(response[0], "base", "regenerates")) == ("q", response_place)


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
