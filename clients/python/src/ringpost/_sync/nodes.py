# Generated from _async/nodes.py by `check --write`. Do not edit.
"""Node selection, failover and the retry loops."""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator, Sequence

import httpx

from .._error import RingpostError
from .._http import Call, parse_receipts, response_error, transport_error
from .._retries import RETRYABLE_CODES, Deadline, Outgoing, errors_of, next_batch
from .._secrets import secrets_of
from .._threads import Background, Local, sleep
from .pool import Pool, default_http

# A node detects its own pause only if it lasts 2 s or more. If we failed over sooner, it could wake
# up and apply the abandoned call after later ones.
ATTEMPT_TIMEOUT_MIN_S = 3
# Read timeout for event streams. Nodes write a keepalive comment about every 2 s.
STREAM_SILENCE_MAX_S = 30


class Nodes:
    """Sends every call to the current node, and fails over to the next one on errors.

    Calls are not load balanced, because message order is preserved only through a single node.
    """

    def __init__(
        self,
        urls: Sequence[str],
        api_key: str | None,
        attempt_timeout_s: float,
        http: httpx.Client | Callable[[], httpx.Client] | None,
    ) -> None:
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError("nodes must be admin URLs, such as http://10.0.0.1:7201")
        if attempt_timeout_s < ATTEMPT_TIMEOUT_MIN_S:
            raise ValueError(f"attempt_timeout_s must be at least {ATTEMPT_TIMEOUT_MIN_S}")
        file = (api_key or "").strip()
        # A scope may follow the key.
        key = next((line.split()[0] for line in secrets_of(file)), "")
        # Validate the key here, because httpx would include it in its error message.
        if file and not (key and key.isascii() and key.isprintable()):
            raise ValueError("api_key must contain a key of visible ASCII")
        self.urls = [url.rstrip("/") for url in urls]
        self._current = 0
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._attempt_timeout_s = attempt_timeout_s
        self._pool = Local(functools.partial(Pool, http or default_http()), Pool.close)

    def close(self) -> None:
        self._pool.close()

    def call(self, call: Call, timeout_s: float) -> httpx.Response:
        """Retries `call` until it succeeds, or raises the last error."""
        deadline, definite = Deadline(timeout_s), True
        while True:
            try:
                with self._slot(deadline) as node:
                    return self._attempt(node, call, deadline)
            except RingpostError as error:
                error.definite = definite = not call.is_mutation or (definite and error.definite)
                if error.code not in RETRYABLE_CODES:
                    raise
                if (backoff_s := deadline.next_backoff_s(error.retry_after_s)) is None:
                    raise
            sleep(backoff_s)

    def send(self, outgoing: list[Outgoing], timeout_s: float, traceparent: str | None) -> None:
        """Sends the messages and records each result. Raises if no node returned receipts.

        The timeout restarts whenever a receipt settles a message.
        """
        deadline, has_receipts = Deadline(timeout_s), False
        while batch := next_batch(outgoing):
            is_ordered = len({entry.recipient for entry in batch}) < len(batch)
            content = b"[" + b",".join(entry.json for entry in batch) + b"]"
            call = Call("POST", "/v1/send", {"ordered": is_ordered or None}, {"traceparent": traceparent}, content)
            try:
                with self._slot(deadline) as node:
                    receipts = parse_receipts(self._attempt(node, call, deadline), len(batch))
                    for entry, receipt in zip(batch, receipts, strict=True):
                        entry.record(receipt)
                    self._fail_over(node, *errors_of(batch))
                has_receipts = True
                if any(entry.is_settled for entry in batch):
                    deadline = Deadline(timeout_s)
            except RingpostError as error:
                for entry in batch:
                    entry.fail(copy.copy(error))
                if not error.retry:
                    break
            if not all(entry.is_settled for entry in batch):
                retry_after_s = max(error.retry_after_s for error in errors_of(batch))
                if (backoff_s := deadline.next_backoff_s(retry_after_s)) is None:
                    break
                sleep(backoff_s)
            if not deadline.remaining_s:
                break
        if not has_receipts and (failures := errors_of(outgoing)):
            failures[0].definite = all(failure.definite for failure in failures)
            raise failures[0]

    def probe(self, url: str, call: Call, timeout_s: float) -> httpx.Response:
        """Sends `call` to one node, once. It takes no slot, because an outage can occupy them all."""
        return self._request(url, call, httpx.Timeout(timeout_s))

    @contextlib.contextmanager
    def _slot(self, deadline: Deadline) -> Iterator[int]:
        """Acquires a request slot, and yields the index of the node to use.

        The node is chosen after the wait, because a failover may have happened in the meantime.
        """
        slots = (self._pool.get()).slots
        if not slots.take(deadline.remaining_s):
            raise RingpostError("rate_limited", "this client has too many calls in flight", retry=True, retry_after_s=1)
        node = self._current
        try:
            yield node
        except RingpostError as error:
            self._fail_over(node, error)
            raise
        finally:
            slots.release()

    def _fail_over(self, node: int, *errors: RingpostError) -> None:
        # Concurrent calls tend to fail together. Only the first failure advances the index, so
        # that a late failure cannot switch back to a bad node.
        if node == self._current and any(error.code in ("unreachable", "unknown") for error in errors):
            self._current = (node + 1) % len(self.urls)

    def _attempt_limit_s(self, deadline: Deadline) -> float:
        # A timeout of 0 would put the socket in non-blocking mode.
        return max(min(self._attempt_timeout_s, deadline.remaining_s), 0.001)

    def _attempt(self, node: int, call: Call, deadline: Deadline) -> httpx.Response:
        url, limit_s = self.urls[node], self._attempt_limit_s(deadline)
        if not call.is_mutation and not call.is_stream:
            return self._request(url, call, httpx.Timeout(limit_s))
        # A slow node would still apply an abandoned mutation, possibly after the caller's next one,
        # so keep waiting for as long as it passes health checks. Failing over from a paused node is
        # safe, because it rejects the mutation when it resumes.
        read_timeout_s = STREAM_SILENCE_MAX_S if call.is_stream else max(deadline.remaining_s, limit_s)
        request = Background(lambda: self._request(url, call, httpx.Timeout(limit_s, read=read_timeout_s)))
        try:
            while not request.wait(self._attempt_limit_s(deadline)):
                if not self._is_alive(url, deadline) and not request.wait(0):
                    raise transport_error(url, httpx.ReadTimeout("timed out"))
            return request.result()
        finally:
            request.abandon()

    def _is_alive(self, url: str, deadline: Deadline) -> bool:
        if not (remaining_s := deadline.remaining_s):
            return False
        try:
            self._request(url, Call("GET", "/healthz"), httpx.Timeout(min(ATTEMPT_TIMEOUT_MIN_S, remaining_s)))
        except RingpostError:
            return False
        return True

    def _request(self, url: str, call: Call, timeout: httpx.Timeout) -> httpx.Response:
        http = (self._pool.get()).http
        request = call.request(http, url, timeout)
        request.headers.update(self._headers)
        try:
            response = http.send(request, stream=call.is_stream)
            if response.is_success:
                return response
            response.read()
        except httpx.RequestError as failure:
            raise transport_error(url, failure) from failure
        error = response_error(response)
        # The mutation may have been applied even though too few replicas stored it.
        if call.is_mutation and error.code == "unreachable":
            error.definite = False
        raise error
