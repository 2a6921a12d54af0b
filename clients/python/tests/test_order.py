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
    """Makes the proxy reject the first message with this body, and forward all others."""

    def fault(request: httpx.Request) -> httpx.Response:
        messages = json.loads(request.content)
        index = next((index for index, message in enumerate(messages) if message["body"] == body), None)
        if index is None:
            proxy.faults.append(fault)
            return proxy.forward(request)
        id, headers = messages.pop(index)["id"], {"Authorization": request.headers["Authorization"]}
        receipts = proxy.forward(httpx.Request("POST", request.url, headers=headers, json=messages)).json()
        error = {"code": code, "message": "rejected", "retry": code != "too_large"}
        receipts.insert(index, {"id": id, "status": "failed", "error": error})
        return httpx.Response(200, json=receipts)

    proxy.faults.append(fault)


@pytest.mark.parametrize("retried", [None, 0, 2])
def test_batch_with_several_senders_stays_in_order_per_recipient(
    connect: Connect, proxy: Proxy, observer: Backend, room: str, retried: int | None
) -> None:
    reject_once(proxy, retried, "rate_limited")
    connect(proxy.url).send(dialogue(room) + dialogue(f"{room}-2"))
    assert bodies(observer, room) == bodies(observer, f"{room}-2") == [0, 1, 2, 3, 4]
    assert len(proxy.requests) == (5 if retried is None else 6), "recipients share requests"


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
