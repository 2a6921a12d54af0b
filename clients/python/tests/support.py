"""Test support: clusters of real nodes, and a fault-injecting HTTP proxy."""

import base64
import contextlib
import json
import os
import secrets
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeVar

import httpx
import pytest
from standardwebhooks import Webhook

from ringpost import Backend, RingpostError

T = TypeVar("T")
ROOT = Path(__file__).resolve().parents[3]
BINARY = Path(os.environ.get("RINGPOST_BIN", ROOT / "target/debug/ringpost"))
TIMEOUT_S = 60
# Used as the API key, the JWT secret and the webhook secret.
SECRET = base64.b64encode(secrets.token_bytes(32)).decode()
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RINGPOST_")}

Connect = Callable[..., Backend]
Handler = Callable[[httpx.Request], httpx.Response | None]


def until(condition: Callable[[], T]) -> T:
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.02)
    return result


def fails(code: str) -> "pytest.RaisesExc[RingpostError]":
    return pytest.raises(RingpostError, check=lambda error: error.code == code)


def bodies(backend: Backend, room: str) -> list[Any]:
    return [message["body"] for message in backend.get_room_messages(room, limit=1000)["messages"]]


def signed(body: str, secret: str = SECRET, age_s: int = 0) -> dict[str, str]:
    at = datetime.now(timezone.utc) - timedelta(seconds=age_s)
    signature = Webhook(secret).sign("id", at, body)
    return {"Webhook-Id": "id", "Webhook-Timestamp": str(int(at.timestamp())), "Webhook-Signature": signature}


@dataclass
class Node:
    process: subprocess.Popen[bytes]
    admin: str
    url: str
    peer: str


@contextlib.contextmanager
def cluster(directory: Path, count: int, *flags: str) -> Iterator[list[Node]]:
    """Starts nodes n1, n2 and so on, and waits until all are voters and fully replicated."""
    if not BINARY.exists():
        reason = f"{BINARY} not found: set RINGPOST_BIN"
        assert os.environ.get("RINGPOST_INSIST") != "1", reason
        pytest.skip(reason)
    (directory / "secret").touch(0o600)
    (directory / "secret").write_text(f"{SECRET}\n")
    command = [str(BINARY.resolve()), "serve", "--api-keys-file=secret", "--jwt-secret-file=secret", *flags]
    command += [f"--{name}=127.0.0.1:0" for name in ("listen", "peer-listen", "admin-listen")]
    if not any(flag.startswith("--data-dir") for flag in flags):
        command.append("--data-dir=none")
    scheme = "https" if any(flag.startswith("--admin-tls-cert") for flag in flags) else "http"
    nodes: list[Node] = []
    with contextlib.ExitStack() as stack:
        for number in range(1, count + 1):
            node_flags = [f"--id=n{number}", *(f"--seeds={node.peer}" for node in nodes[:1])]
            process = subprocess.Popen(command + node_flags, cwd=directory, env=ENVIRONMENT, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout
            ready = json.loads(process.stdout.readline())
            nodes.append(Node(process, f"{scheme}://{ready['admin']}", ready["url"], ready["peer"]))
        backends = [stack.enter_context(Backend(node.admin, api_key=SECRET)) for node in nodes]
        until(lambda: all(is_settled(backend, count) for backend in backends))
        yield nodes


def is_settled(backend: Backend, count: int) -> bool:
    backend.readyz()
    view = backend.cluster()
    is_replicated = not view["partitions"]["copying"] and not any(node["under_replicated"] for node in view["members"])
    return len(view["voters"]) == count and is_replicated


@contextlib.contextmanager
def server(handle: Handler) -> Iterator[str]:
    """Runs an HTTP server and yields its URL. If `handle` returns `None`, the connection closes."""

    class Adapter(BaseHTTPRequestHandler):
        def serve(self) -> None:
            content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if response := handle(httpx.Request(self.command, self.path, headers=dict(self.headers), content=content)):
                self.send_response_only(response.status_code)
                for name, value in response.headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.content)

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = serve

    class Listener(ThreadingHTTPServer):
        request_queue_size = 128

    with Listener(("127.0.0.1", 0), Adapter) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{listener.server_port}"
        finally:
            listener.shutdown()


class Proxy:
    """Forwards requests to a node. Each handler in `faults` intercepts one request instead."""

    def __init__(self, http: httpx.Client) -> None:
        self._http = http
        self.url = ""
        self.faults: list[Handler] = []
        self.requests: list[httpx.Request] = []

    def handle(self, request: httpx.Request) -> httpx.Response | None:
        self.requests.append(request)
        return (self.faults.pop(0) if self.faults else self.forward)(request)

    def forward(self, request: httpx.Request) -> httpx.Response:
        return self._http.request(request.method, request.url, headers=request.headers, content=request.content)

    def drop_response(self, request: httpx.Request) -> None:
        self.forward(request)

    def messages(self) -> list[Any]:
        return [message for request in self.requests if request.content for message in json.loads(request.content)]
