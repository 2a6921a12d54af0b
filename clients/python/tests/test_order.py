"""Tests per-recipient ordering within a batch."""

import enum
import json
from typing import Any

import httpx
import pytest
from support import Connect, Proxy, bodies, fails

from ringpost import Backend

SENDERS = ["carol", "carol", "agent", "carol", "agent"]


def dialogue(room: str) -> list[Any]:
    return [{"from": sender, "to": {"room": room}, "body": body} for body, sender in enumerate(SENDERS)]


def reject_once(proxy: Proxy, body: int | None, code: str) -> None:
    """Makes the proxy reject the first message with this body as a node does, and forward all others."""
    rejected = [body]

    def fault(request: httpx.Request) -> httpx.Response:
        proxy.faults.append(fault)
        is_ordered = "ordered" in request.url.params
        messages = json.loads(request.content)
        first = next((index for index, message in enumerate(messages) if message["body"] in rejected), None)
        if first is None:
            return proxy.forward(request)
        rejected.clear()
        error = {"code": code, "message": "rejected", "retry": code != "too_large"}
        failed = [index for index in range(first, len(messages)) if messages[index]["to"] == messages[first]["to"]]
        failed = failed if is_ordered and error["retry"] else [first]
        others = [message for index, message in enumerate(messages) if index not in failed]
        headers = {"Authorization": request.headers["Authorization"]}
        receipts = proxy.forward(httpx.Request("POST", request.url, headers=headers, json=others)).json()
        for index in failed:
            receipts.insert(index, {"id": messages[index]["id"], "status": "failed", "error": error})
        return httpx.Response(200, json=receipts)

    proxy.faults.append(fault)


@pytest.mark.parametrize(("retried", "requests"), [(None, 1), (0, 2), (2, 2)])
def test_batch_with_several_senders_stays_in_order_per_recipient(
    connect: Connect, proxy: Proxy, observer: Backend, room: str, retried: int | None, requests: int
) -> None:
    reject_once(proxy, retried, "rate_limited")
    connect(proxy.url).send(dialogue(room) + dialogue(f"{room}-2"))
    assert bodies(observer, room) == bodies(observer, f"{room}-2") == [0, 1, 2, 3, 4]
    assert len(proxy.requests) == requests


@pytest.mark.parametrize(
    ("code", "later", "stored"), [("inbox_full", "inbox_full", [0]), ("too_large", "accepted", [0, 2, 3, 4])]
)
def test_only_retryable_failures_hold_back_later_messages(
    connect: Connect, proxy: Proxy, observer: Backend, room: str, code: str, later: str, stored: list[int]
) -> None:
    reject_once(proxy, 1, code)
    receipts = connect(proxy.url).send(dialogue(room) + dialogue(f"{room}-2"))
    outcomes = [receipt["error"]["code"] if receipt["status"] == "failed" else "accepted" for receipt in receipts]
    assert outcomes == ["accepted", code] + [later] * 3 + ["accepted"] * 5
    assert bodies(observer, room) == stored


def test_batch_to_one_room_takes_a_few_requests_if_a_response_is_lost(
    connect: Connect, proxy: Proxy, observer: Backend, room: str
) -> None:
    observer.add_member(room, "ann")
    proxy.faults = [proxy.drop_response]
    connect(proxy.url).send([{"from": SENDERS[body % 5], "to": {"room": room}, "body": body} for body in range(1000)])
    assert bodies(observer, room) == list(range(1000))
    assert len(proxy.requests) <= 4


def test_splits_a_batch_that_is_too_large_for_one_request(connect: Connect, proxy: Proxy, room: str) -> None:
    receipts = connect(proxy.url).send([{"from": "ann", "to": {"room": room}, "body": "é" * 7500} for _ in range(300)])
    assert {receipt["status"] for receipt in receipts} == {"accepted"}
    assert len(proxy.requests) == 5


def test_timeout_restarts_as_long_as_a_batch_advances(connect: Connect, proxy: Proxy, room: str) -> None:
    def accept_first(request: httpx.Request) -> httpx.Response:
        error = {"code": "rate_limited", "message": "busy", "retry": True, "retry_after_ms": 400}
        rest = [{"status": "failed", "error": error} for _ in json.loads(request.content)[1:]]
        return httpx.Response(200, json=[{"status": "accepted"}, *rest])

    proxy.faults = [accept_first] * len(SENDERS)
    assert {receipt["status"] for receipt in connect(proxy.url, timeout_s=1.5).send(dialogue(room))} == {"accepted"}


def test_enum_room_name_is_the_same_recipient(backend: Backend, room: str) -> None:
    class Rooms(str, enum.Enum):
        LOBBY = room

    messages = dialogue(room)
    messages[2]["to"] = {"room": Rooms.LOBBY}
    backend.send(messages)
    assert bodies(backend, room) == [0, 1, 2, 3, 4]


def test_rejects_an_oversized_batch_before_sending(connect: Connect, proxy: Proxy, room: str) -> None:
    with fails("too_large"):
        connect(proxy.url).send(dialogue(room) * 201)
    assert not proxy.requests
