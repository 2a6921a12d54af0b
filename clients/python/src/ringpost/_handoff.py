"""The route that `ringpost proxy --handoff-path` calls. It needs no other package."""

import asyncio
import hmac
import logging
import os
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any
from urllib.parse import unquote_to_bytes
from weakref import WeakValueDictionary

from ._secrets import secrets_of

# Frameworks each have their own types for ASGI's dicts, and only `Any` accepts them all.
App = Callable[[Any, Any, Any], Awaitable[None]]
Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]

logger = logging.getLogger("ringpost")


class HandoffMiddleware:
    """ASGI middleware that serves the handoff route, and passes everything else to `app`.

    Calls for one key run one at a time. If one raises, it is logged, and the response is a 500.

    Args:
        app: The ASGI app to wrap.
        release: Unloads a key, and returns its state, or `None` if it is saved or was not loaded.
            To keep the key here, raise before you unload it: the node asks again later.
        restore: Loads a state that `release` returned, here or on another instance, replacing
            whatever this instance has for the key. Raise to decline it.
        path: The value of `--handoff-path`.
        secret: Defaults to `RINGPOST_HANDOFF_SECRET`. Without a secret, every request is rejected.
    """

    def __init__(
        self,
        app: App,
        *,
        release: Callable[[str], Awaitable[bytes | str | None]],
        restore: Callable[[str, bytes], Awaitable[object]] | None = None,
        path: str = "/handoff",
        secret: str | None = None,
    ) -> None:
        self.app = app
        self._release = release
        self._restore = restore
        self._path = path
        self._secret = secret
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # Some servers prepend their `--root-path` to the path that was requested.
        if scope["type"] != "http" or scope["path"] not in (self._path, scope.get("root_path", "") + self._path):
            return await self.app(scope, receive, send)
        status, body = await self._answer(scope["method"], dict(scope["headers"]), receive)
        headers = [] if status == 204 else [(b"content-length", b"%d" % len(body))]
        if status == 200:
            headers.append((b"content-type", b"application/octet-stream"))
        if status == 405:
            headers.append((b"allow", b"DELETE, PUT"))
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _answer(self, method: str, headers: dict[bytes, bytes], receive: Receive) -> tuple[int, bytes]:
        secrets = secrets_of(os.environ.get("RINGPOST_HANDOFF_SECRET", "") if self._secret is None else self._secret)
        if not secrets:
            return 403, b"RINGPOST_HANDOFF_SECRET is not set"
        if len(secrets) > 1:
            return 403, b"RINGPOST_HANDOFF_SECRET has more than one secret"
        if not hmac.compare_digest(headers.get(b"authorization", b""), f"Bearer {secrets[0]}".encode()):
            return 403, b""
        if method not in ("DELETE", "PUT"):
            return 405, b""
        try:
            key = unquote_to_bytes(headers.get(b"ringpost-key", b"")).decode()
        except UnicodeDecodeError:
            # Any client can make up a key that no room can be named after. Refusing it would pin it here.
            return 204 if method == "DELETE" else 400, b""
        if not key:
            return 400, b""
        try:
            # A node whose PUT breaks sends a DELETE. If that overtook `restore`, the key would stay loaded.
            async with self._locks.setdefault(key, asyncio.Lock()):
                return await (self._give(key) if method == "DELETE" else self._take(key, receive))
        except Exception:
            logger.exception("the handoff of %r failed", key)
            return 500, b""

    async def _give(self, key: str) -> tuple[int, bytes]:
        state = await self._release(key)
        if state is None:
            return 204, b""
        if not isinstance(state, bytes | bytearray | memoryview | str):
            raise TypeError("release must return bytes, a string or None")
        return 200, state.encode() if isinstance(state, str) else bytes(state)

    async def _take(self, key: str, receive: Receive) -> tuple[int, bytes]:
        if self._restore is None:
            raise TypeError("a state has arrived, but there is no restore function")
        await self._restore(key, await read_body(receive))
        return 204, b""


async def read_body(receive: Receive) -> bytes:
    """Has no limit, because a state that is too large to move comes back this way."""
    chunks = []
    while (message := await receive())["type"] == "http.request":
        chunks.append(message.get("body", b""))
        if not message.get("more_body"):
            return b"".join(chunks)
    raise ConnectionError("the node disconnected before it had sent the whole state")
