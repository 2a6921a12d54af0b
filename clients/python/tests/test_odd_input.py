"""Tests malformed input from users, attackers and misconfigured proxies."""

import time

import httpx
import jwt
from support import SECRET, Connect, Proxy, bodies, fails

from ringpost import Backend, Delta, sign_token, verify_events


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


def test_send_outcome_is_unknown_after_an_unexpected_response(connect: Connect, proxy: Proxy, room: str) -> None:
    proxy.faults = [lambda _: httpx.Response(200, json={"ok": True})]
    with fails("unknown"):
        connect(proxy.url).send({"from": "ann", "to": {"room": room}, "body": 1})


def test_secret_keeps_leading_whitespace() -> None:
    assert jwt.decode(sign_token({"sub": "ann"}, f" {SECRET}\n"), f" {SECRET}", ["HS256"])["sub"] == "ann"


def test_malformed_requests_are_unauthorized() -> None:
    for timestamp in [str(int(time.time())), "nan", "inf", "1e18", "-1e18", ""]:
        for signature in ["v1", "v1,", "v1,é", "v1,a,b", "v1,A", " "]:
            headers = {"webhook-id": "a", "webhook-timestamp": timestamp, "webhook-signature": signature}
            for body in [b"", b"\xff", b"{}"]:
                with fails("unauthorized"):
                    verify_events(body, headers, SECRET)
