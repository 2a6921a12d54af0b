"""Encodes requests, and turns each kind of failure into a `RingpostError`."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

import httpx

from ._error import RingpostError, from_json

SURROGATE = re.compile(r"[\ud800-\udfff]")


@dataclass(frozen=True)
class Call:
    """A request that any node can take. Parameters and headers that are `None` are left out."""

    method: str
    path: str
    query: Mapping[str, Any] = field(default_factory=dict)
    headers: Mapping[str, str | None] = field(default_factory=dict)
    content: bytes | None = None
    is_stream: bool = False

    @property
    def is_change(self) -> bool:
        """Whether a late attempt could undo a later call. That of a send cannot: its id shows it to be a repeat."""
        return self.method != "GET" and self.path != "/v1/send"

    def request(self, http: httpx.Client | httpx.AsyncClient, url: str, timeout: httpx.Timeout) -> httpx.Request:
        check_names(*self.query.values())
        headers = {"Content-Type": "application/json" if self.content else None, **self.headers}
        return http.build_request(
            self.method,
            url + self.path,
            params={name: value for name, value in self.query.items() if value is not None},
            headers={name: value for name, value in headers.items() if value is not None},
            content=self.content,
            timeout=timeout,
        )


def encode(value: object) -> bytes:
    """Returns the shortest JSON, because a node's limits count its bytes."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    # A user's text may have half of a surrogate pair. UTF-8 cannot express that, but an escape of JSON can.
    return text.encode(errors="backslashreplace")


def check_names(*names: object) -> None:
    if any(SURROGATE.search(str(name)) for name in names):
        raise RingpostError("bad_request", "a name has half of a surrogate pair")


def path(*segments: str) -> str:
    """Returns a path below /v1. No name can lead to another path: unescaped, httpx would resolve the name `..`."""
    if "" in segments:
        raise RingpostError("bad_request", "a name is empty")
    check_names(*segments)
    return "/v1/" + "/".join(quote(segment, safe="").replace(".", "%2E") for segment in segments)


def refusal(response: httpx.Response) -> RingpostError:
    """Returns the error of a response that is no success."""
    status = response.status_code
    if status == 401:
        return RingpostError("unauthorized", "the API key is missing or wrong")
    message = f"{response.url.netloc.decode()} has answered with status {status}"
    if status == 408:
        return RingpostError("unreachable", message, retry=True)
    try:
        error = from_json(response.json()["error"])
    except (ValueError, KeyError, TypeError):
        # The answer is from a proxy, which may have passed the request on.
        code = "unknown" if status >= 500 else {413: "too_large", 429: "rate_limited"}.get(status, "bad_request")
        error = RingpostError(code, message, retry=status >= 500 or status == 429)
    # The header has only whole seconds, so the time in the body is better.
    if not error.retry_after_s and (seconds := response.headers.get("Retry-After", "")).isdecimal():
        error.retry_after_s = float(seconds)
    return error


def no_answer(url: str, failure: httpx.RequestError) -> RingpostError:
    """Returns the error of a request without a response."""
    if isinstance(failure, httpx.PoolTimeout):
        return RingpostError("rate_limited", "all connections of this client are in use", retry=True)
    code = "unreachable" if isinstance(failure, httpx.ConnectError | httpx.ConnectTimeout) else "unknown"
    return RingpostError(code, f"no answer from {httpx.URL(url).netloc.decode()}: {failure!r}", retry=True)


def parse(response: httpx.Response) -> Any:
    """Returns the JSON of a success."""
    try:
        return response.json()
    except ValueError as error:
        raise RingpostError("unknown", f"{response.url.netloc.decode()} has not answered with JSON") from error


def parse_receipts(response: httpx.Response, count: int) -> list[Any]:
    """Returns the receipts for `count` messages."""
    items = parse(response)
    if isinstance(items, list) and [isinstance(item, dict) and "status" in item for item in items] == [True] * count:
        return items
    raise RingpostError("unknown", f"{response.url.netloc.decode()} has not answered with receipts")
