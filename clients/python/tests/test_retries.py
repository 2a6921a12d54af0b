"""Tests retries when a proxy drops, delays or rejects requests and responses."""

import json
import socket
import time

import httpx
import pytest
from support import Connect, Node, Proxy, bodies, fails, until

from ringpost import Backend, RingpostError


def test_stores_a_message_once_when_the_response_is_lost(connect: Connect, proxy: Proxy, node: Node, room: str) -> None:
    proxy.faults = [proxy.drop_response]
    backend = connect(proxy.url, node.admin)
    assert backend.send({"from": "ann", "to": {"room": room}, "body": 1})["duplicate"]
    assert bodies(backend, room) == [1]
    assert len(proxy.requests) == 1, "the client should stay on the healthy node"


def test_does_not_retry_a_transient_message_that_may_have_arrived(connect: Connect, proxy: Proxy) -> None:
    proxy.faults = [proxy.drop_response]
    with fails("unknown"):
        connect(proxy.url).send({"from": "ann", "to": "everyone", "body": 1, "qos": 0})


def test_does_not_retry_when_the_user_is_offline(connect: Connect, proxy: Proxy) -> None:
    with fails("offline"):
        connect(proxy.url).send({"from": "ann", "to": {"user": "bob"}, "body": 1, "qos": 0})
    assert len(proxy.requests) == 1


def test_retried_removal_keeps_newer_messages(connect: Connect, proxy: Proxy, observer: Backend, room: str) -> None:
    def send_in_between(request: httpx.Request) -> httpx.Response:
        proxy.forward(request)
        observer.send({"from": "ann", "to": {"room": room}, "body": "new"})
        return httpx.Response(502, text="<h1>Bad Gateway</h1>")

    observer.send({"from": "ann", "to": {"room": room}, "body": "old"})
    proxy.faults = [send_in_between]
    connect(proxy.url).clear_room(room)
    assert bodies(observer, room) == ["new"]


def test_retries_the_same_node_after_retry_after(connect: Connect, proxy: Proxy, node: Node) -> None:
    proxy.faults = [lambda _: httpx.Response(429, headers={"Retry-After": "1"})]
    backend, started_at = connect(proxy.url, node.admin), time.monotonic()
    backend.cluster()
    assert time.monotonic() - started_at >= 1
    assert len(proxy.requests) == 2


def test_fails_early_on_a_long_retry_after_and_stays_indefinite(connect: Connect, proxy: Proxy, room: str) -> None:
    backend = connect(proxy.url)
    proxy.faults = [proxy.drop_response, lambda _: httpx.Response(429, headers={"Retry-After": "61"})] * 2
    with fails("rate_limited") as change:
        backend.add_member(room, "ann")
    with fails("rate_limited") as send:
        backend.send({"from": "ann", "to": {"room": room}, "body": 1})
    for error in (change.value, send.value):
        assert (error.retry_after_s, error.definite) == (61, False)


def test_times_out_when_no_node_responds(connect: Connect) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        backend = connect(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout_s=0.3, attempt_timeout_s=3600)
        with fails("unreachable") as failure:
            backend.send({"from": "ann", "to": {"user": "bob"}, "body": 1})
        assert failure.value.definite
        listener.listen()
        with pytest.raises(RingpostError):
            backend.erase_user("ann")
        with pytest.raises(RingpostError):
            backend.send([{"from": "ann", "to": {"user": "bob"}, "body": 1}])


def test_retries_only_the_failed_message_of_a_batch(connect: Connect, proxy: Proxy, room: str) -> None:
    def reject_first(request: httpx.Request) -> httpx.Response:
        first, *others = json.loads(request.content)
        headers = {"Authorization": request.headers["Authorization"]}
        receipts = proxy.forward(httpx.Request("POST", request.url, headers=headers, json=others)).json()
        error = {"code": "rate_limited", "message": "busy", "retry": True, "retry_after_ms": 400}
        return httpx.Response(200, json=[{"id": first["id"], "status": "failed", "error": error}, *receipts])

    proxy.faults = [reject_first]
    backend, started_at = connect(proxy.url), time.monotonic()
    rooms = {"a": room, "b": f"{room}-1", "c": f"{room}-2"}
    receipts = backend.send([{"from": "ann", "to": {"room": to}, "id": id, "body": id} for id, to in rooms.items()])
    assert time.monotonic() - started_at >= 0.4
    assert [(receipt["id"], receipt["status"]) for receipt in receipts] == [(id, "accepted") for id in "abc"]
    assert sorted(message["id"] for message in proxy.messages()) == ["a", "a", "b", "c"]
    assert bodies(backend, room) == ["a"]


def test_mutation_waits_for_a_slow_but_healthy_node(connect: Connect, proxy: Proxy, node: Node, room: str) -> None:
    def delay(request: httpx.Request) -> httpx.Response:
        until(lambda: len(proxy.requests) > 1)
        time.sleep(0.3)  # Respond well after the health check.
        return proxy.forward(request)

    proxy.faults = [delay]
    backend = connect(proxy.url, node.admin, attempt_timeout_s=3)
    backend.add_member(room, "ann")
    backend.remove_member(room, "ann")
    assert [request.method for request in proxy.requests if request.url.path != "/healthz"] == ["PUT", "DELETE"]
