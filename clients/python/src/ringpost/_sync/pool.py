# Generated from _async/pool.py by `check --write`. Do not edit.
"""HTTP connection pools, which must never be shared between processes or event loops."""

import functools
import importlib
from collections.abc import Callable
from weakref import WeakKeyDictionary

import httpx

from .._threads import Slots, scope

# Additional requests wait for a slot in FIFO order, subject to their call's deadline. httpx could
# queue them itself, but it scans the whole queue on every request and stalls at a few hundred.
REQUESTS_MAX = 32

# These are otherwise imported lazily by the first request. If another thread forked during that
# import, the child would wait forever for the import lock.
for module in ("encodings.idna", "httpcore"):
    importlib.import_module(module)

# The scope in which each caller-supplied client was first used. This is global because several
# backends may share one client.
scopes: WeakKeyDictionary[httpx.Client, object] = WeakKeyDictionary()


class Pool:
    """The connections and request slots of one process or event loop."""

    def __init__(self, http: httpx.Client | Callable[[], httpx.Client]) -> None:
        if not callable(http) and scopes.setdefault(http, scope()) != scope():
            raise RuntimeError(
                "the client passed as `http` was already used before a fork or in another event loop, "
                "and its connections cannot be shared: pass a function that creates the client instead"
            )
        self._owns_http = callable(http)
        self.http = http() if callable(http) else http
        self.slots = Slots(REQUESTS_MAX)

    def close(self) -> None:
        if self._owns_http:
            self.http.close()


def default_http() -> Callable[[], httpx.Client]:
    """Returns a client factory. Its clients share one TLS context, which is slow to create."""
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=None)
    transport = functools.partial(httpx.HTTPTransport, verify=httpx.create_ssl_context(), limits=limits)
    # An explicit transport stops httpx from sending the API key and messages through HTTP_PROXY.
    return lambda: httpx.Client(transport=transport())
