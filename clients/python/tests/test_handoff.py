"""Tests `HandoffMiddleware` through ASGI. The examples in examples/proxy run it behind real nodes."""

import asyncio
from typing import Any

import pytest

from ringpost import HandoffMiddleware

SECRET = "0123456789abcdef"


class App:
    def __init__(self, **options: Any) -> None:
        self.rooms: dict[str, bytes | str] = {}
        self.passed: list[Any] = []
        options = {"release": self.release, "restore": self.restore, "secret": SECRET, **options}
        self.asgi = HandoffMiddleware(self.inner, **options)

    async def inner(self, scope: Any, receive: Any, send: Any) -> None:
        self.passed.append(scope)

    async def release(self, key: str) -> bytes | str | None:
        return self.rooms.pop(key, None)

    async def restore(self, key: str, state: bytes) -> None:
        await asyncio.sleep(0)
        self.rooms[key] = state

    async def request(
        self,
        method: str,
        *chunks: bytes,
        key: str | None = "room",
        authorization: str | None = f"Bearer {SECRET}",
        last: str = "http.request",
        **scope: str,
    ) -> tuple[int, bytes]:
        given = {b"ringpost-key": key, b"authorization": authorization}
        headers = [(name, value.encode()) for name, value in given.items() if value is not None]
        incoming: asyncio.Queue[Any] = asyncio.Queue()
        outgoing: asyncio.Queue[Any] = asyncio.Queue()
        for chunk in chunks:
            incoming.put_nowait({"type": "http.request", "body": chunk, "more_body": True})
        incoming.put_nowait({"type": last})
        request = {"type": "http", "method": method, "path": "/handoff", "headers": headers, **scope}
        await self.asgi(request, incoming.get, outgoing.put)
        start, body = outgoing.get_nowait(), outgoing.get_nowait()["body"]
        length = dict(start["headers"]).get(b"content-length")
        assert length == (None if start["status"] == 204 else b"%d" % len(body))
        return start["status"], body

    def call(self, method: str, *chunks: bytes, **options: Any) -> tuple[int, bytes]:
        return asyncio.run(self.request(method, *chunks, **options))


@pytest.mark.parametrize("mebibytes", [0, 1, 65])
def test_a_state_of_any_size_is_carried(mebibytes: int) -> None:
    app, chunks = App(), [bytes([255 - number]) * 2**20 for number in range(mebibytes)]
    assert app.call("PUT", *chunks) == (204, b"")
    assert app.call("DELETE") == (200, b"".join(chunks))
    assert app.call("DELETE") == (204, b"")


def test_wrong_secrets_methods_and_keys_do_not_reach_the_app() -> None:
    app = App()
    app.rooms["room"] = "kept"
    for method in ("DELETE", "PUT"):
        for authorization in (None, "Bearer", SECRET, f"Bearer {SECRET}0", "Bearer é"):
            assert app.call(method, authorization=authorization)[0] == 403
        assert app.call(method, key=None)[0] == 400
    assert app.call("GET")[0] == 405
    assert app.call("PUT", key="%FF")[0] == 400
    assert app.call("DELETE", key="%FF")[0] == 204
    assert (app.rooms, app.passed) == ({"room": "kept"}, [])


def test_everything_is_rejected_until_the_environment_has_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App(secret=None)
    monkeypatch.delenv("RINGPOST_HANDOFF_SECRET", raising=False)
    for value in ("", " ", f"# {SECRET}", f"{SECRET}\n{SECRET}", f"\ufeff# May\n{SECRET} # shop\n"):
        for authorization in (None, "Bearer ", "Bearer None", f"Bearer {SECRET}"):
            assert app.call("DELETE", authorization=authorization)[0] == 403
        monkeypatch.setenv("RINGPOST_HANDOFF_SECRET", value)
    assert app.call("DELETE")[0] == 204


def test_the_key_is_decoded_once_and_a_string_is_sent_as_utf_8() -> None:
    app = App()
    app.rooms["café/+%41"] = "é"
    assert app.call("DELETE", key="caf%C3%A9%2F+%2541") == (200, b"\xc3\xa9")


def test_a_failure_is_logged_and_becomes_500(caplog: pytest.LogCaptureFixture) -> None:
    async def fail(*arguments: Any) -> None:
        raise OSError("the database is down")

    async def count(key: str) -> int:
        return 3

    for method, app, reason in [
        ("DELETE", App(release=fail), "database"),
        ("PUT", App(restore=fail), "database"),
        ("DELETE", App(release=count), "must return"),
        ("PUT", App(restore=None), "no restore"),
    ]:
        caplog.clear()
        assert app.call(method) == (500, b"")
        assert reason in caplog.text


def test_a_truncated_state_is_not_restored() -> None:
    app = App()
    assert app.call("PUT", b"half", last="http.disconnect")[0] == 500
    assert app.rooms == {}


def test_a_key_is_released_only_after_its_restore_has_finished() -> None:
    async def race(app: App) -> list[tuple[int, bytes]]:
        return list(await asyncio.gather(app.request("PUT", b"state"), app.request("DELETE")))

    assert asyncio.run(race(App())) == [(204, b""), (200, b"state")]


def test_only_other_paths_and_protocols_reach_the_app() -> None:
    app, queue = App(path="/move"), asyncio.Queue[Any]()
    scopes = [{"type": "lifespan"}, {"type": "websocket", "path": "/move"}, {"type": "http", "path": "/handoff"}]
    for scope in scopes:
        asyncio.run(app.asgi(scope, queue.get, queue.put))
    assert app.call("DELETE", path="/move")[0] == 204
    assert app.call("DELETE", path="/api/move", root_path="/api")[0] == 204
    assert app.passed == scopes
