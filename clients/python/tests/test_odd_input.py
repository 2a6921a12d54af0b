"""Tests malformed input from users, attackers and misconfigured proxies."""

import asyncio
import math
import time
from typing import Any

import httpx
import jwt
import pytest
from support import SECRET, Connect, Proxy, bodies, fails

from ringpost import AsyncBackend, Backend, Delta, sign_token, verify_events


def test_preserves_lone_surrogates_in_bodies(backend: Backend, room: str) -> None:
    backend.send({"from": "ann", "to": {"room": room}, "body": "🙂\\\ud83d"})
    assert bodies(backend, room) == ["🙂\\\ud83d"]


def test_rejects_lone_surrogates_in_names(backend: Backend, room: str) -> None:
    with fails("bad_request"):
        backend.add_member(room, "\ud83d")
    with fails("bad_request"):
        backend.get_members(room, after="\ud83d")


def test_pipe_combines_surrogate_pairs_and_replaces_lone_surrogates(backend: Backend, room: str) -> None:
    source: list[Delta] = ["a\ud83d", "\ude42", "\ude42b\ud83d", {"text": "\ud83d"}, "\ude42\ud83d"]
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "done"
    assert bodies(backend, room) == [[{"type": "text", "text": "a🙂\ufffdb\ufffd"}, {"text": "🙂\ufffd"}]]


def test_pipe_skips_none(backend: Backend, room: str) -> None:
    source: list[Delta] = [None, "a\ud83d", None, "\ude42", None]
    assert backend.pipe(source, from_="bot", to={"room": room}).ended == "done"
    assert backend.pipe(source, from_="bot", to={"room": room}, body=[]).ended == "done"
    assert bodies(backend, room) == ["a🙂", [{"type": "text", "text": "a🙂"}]]


@pytest.mark.parametrize("body", [object(), math.nan])
def test_batch_with_an_unencodable_message_sends_nothing(connect: Connect, proxy: Proxy, room: str, body: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="JSON"):
        connect(proxy.url).send([{"from": "ann", "to": {"room": room}, "body": each} for each in (1, 2, body)])
    assert not proxy.requests


def test_pipe_with_invalid_arguments_sends_nothing(proxy: Proxy, room: str) -> None:
    options: Any = {"from_": "bot", "to": {"room": room}}
    invalid: Any = lambda: ["a"]  # noqa: E731
    with Backend(proxy.url, api_key=SECRET) as backend:
        with pytest.raises(TypeError, match="must be an Iterable"):
            backend.pipe(invalid, **options)
        with pytest.raises(TypeError, match="on_stop"):
            backend.pipe(["a"], on_stop=invalid(), **options)
    with pytest.raises(TypeError, match="must be an AsyncIterable"):
        asyncio.run(AsyncBackend(proxy.url, api_key=SECRET).pipe(invalid(), **options))
    assert not proxy.requests


def test_send_outcome_is_unknown_after_an_unexpected_response(connect: Connect, proxy: Proxy, room: str) -> None:
    proxy.faults = [lambda _: httpx.Response(200, json={"ok": True})]
    with fails("unknown"):
        connect(proxy.url).send({"from": "ann", "to": {"room": room}, "body": 1})


def test_secret_is_trimmed_as_a_node_trims_it() -> None:
    assert jwt.decode(sign_token({"sub": "ann"}, f" {SECRET}\n"), SECRET, ["HS256"])["sub"] == "ann"


def test_malformed_requests_are_unauthorized() -> None:
    for timestamp in [str(int(time.time())), "nan", "inf", "1e18", "-1e18", ""]:
        for signature in ["v1", "v1,", "v1,é", "v1,a,b", "v1,A", " "]:
            headers = {"webhook-id": "a", "webhook-timestamp": timestamp, "webhook-signature": signature}
            for body in [b"", b"\xff", b"{}"]:
                with fails("unauthorized"):
                    verify_events(body, headers, SECRET)
