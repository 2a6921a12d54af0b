"""Encodes requests, and maps every kind of failure to a `RingpostError`."""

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
    """A request that can be sent to any node. Parameters and headers set to `None` are omitted."""

    method: str
    path: str
    query: Mapping[str, Any] = field(default_factory=dict)
    headers: Mapping[str, str | None] = field(default_factory=dict)
    content: bytes | None = None
    is_stream: bool = False

    @property
    def is_mutation(self) -> bool:
        """Whether a delayed attempt could undo a later call.

        Sends are excluded, because nodes deduplicate them by message ID.
        """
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
    """Encodes compact JSON, because nodes apply size limits to the encoded bytes."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    # User text may contain a lone surrogate, which is invalid in UTF-8 but valid as a JSON escape.
    return text.encode(errors="backslashreplace")


def check_names(*names: object) -> None:
    if any(SURROGATE.search(str(name)) for name in names):
        raise RingpostError("bad_request", "a name contains a lone surrogate")


def path(*segments: str) -> str:
    """Builds a path under `/v1` from escaped segments.

    Dots are escaped as well. Otherwise httpx would resolve a name such as `..` and call a different
    endpoint.
    """
    if "" in segments:
        raise RingpostError("bad_request", "a name is empty")
    check_names(*segments)
    return "/v1/" + "/".join(quote(segment, safe="").replace(".", "%2E") for segment in segments)


def response_error(response: httpx.Response) -> RingpostError:
    """Converts an unsuccessful response to an error."""
    status = response.status_code
    if status == 401:
        return RingpostError("unauthorized", "the API key is missing or wrong")
    message = f"{response.url.netloc.decode()} responded with status {status}"
    if status == 408:
        return RingpostError("unreachable", message, retry=True)
    try:
        error = from_json(response.json()["error"])
    except (ValueError, KeyError, TypeError):
        # The response came from a proxy, which may or may not have forwarded the request.
        code = "unknown" if status >= 500 else {413: "too_large", 429: "rate_limited"}.get(status, "bad_request")
        error = RingpostError(code, message, retry=status >= 500 or status == 429)
    # Prefer the delay in the body, because the header is limited to whole seconds.
    if not error.retry_after_s and (seconds := response.headers.get("Retry-After", "")).isdecimal():
        error.retry_after_s = float(seconds)
    return error


def transport_error(url: str, failure: httpx.RequestError) -> RingpostError:
    """Converts the failure of a request that received no response."""
    if isinstance(failure, httpx.PoolTimeout):
        return RingpostError("rate_limited", "all of this client's connections are in use", retry=True)
    code = "unreachable" if isinstance(failure, httpx.ConnectError | httpx.ConnectTimeout) else "unknown"
    return RingpostError(code, f"no response from {httpx.URL(url).netloc.decode()}: {failure!r}", retry=True)


def parse(response: httpx.Response) -> Any:
    """Parses the JSON body of a successful response."""
    try:
        return response.json()
    except ValueError as error:
        raise RingpostError("unknown", f"{response.url.netloc.decode()} did not respond with JSON") from error


def parse_receipts(response: httpx.Response, count: int) -> list[Any]:
    """Parses a response that must contain exactly `count` receipts."""
    items = parse(response)
    if isinstance(items, list) and [isinstance(item, dict) and "status" in item for item in items] == [True] * count:
        return items
    raise RingpostError("unknown", f"{response.url.netloc.decode()} did not respond with receipts")
