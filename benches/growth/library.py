"""Runs one operation through the Python library, and prints its CPU time in milliseconds.

Usage: library.py ADMIN_URL OPERATION SIZE
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence

from ringpost import AsyncBackend, Backend, drain_relays, relay
from ringpost.types import FailedReceipt, Message, Receipt

url, operation, size = sys.argv[1], sys.argv[2], int(sys.argv[3])
backend = Backend(url)
backend.healthz()
to_room: list[Message] = [{"from": "shop", "to": {"room": operation}, "body": n} for n in range(size)]
users = [f"python{n}" for n in range(size)]


def check(receipts: Sequence[Receipt | FailedReceipt]) -> None:
    assert all(receipt["status"] == "accepted" for receipt in receipts), receipts[-1]


async def send_async() -> None:
    async with AsyncBackend(url) as backend:
        check(await backend.send(to_room))


async def chunks() -> AsyncIterator[dict[str, object]]:
    yield {"type": "text-start", "id": "t"}
    for _ in range(size):
        yield {"type": "text-delta", "id": "t", "delta": "word "}
    yield {"type": "text-end", "id": "t"}


async def relay_turn() -> None:
    body = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}]}
    async with AsyncBackend(url) as backend:
        events = await relay(backend, chunks(), room=operation, user="bob", body=body)
        assert len([event async for event in events]) > 0
        await drain_relays()


def read_pages() -> None:
    page = backend.get_room_messages("r")
    while page["more"]:
        first = page["messages"][0]
        page = backend.get_room_messages("r", before=f"{first['epoch']}:{first['offset']}")


OPERATIONS: dict[str, Callable[[], object]] = {
    "room": lambda: check(backend.send(to_room)),
    "async": lambda: asyncio.run(send_async()),
    "users": lambda: check(backend.send({"from": "shop", "to": {"users": users}, "body": 1})),
    "relay": lambda: asyncio.run(relay_turn()),
    "pages": read_pages,
    "pipe": lambda: backend.pipe(("word " for _ in range(size)), from_="bot", to={"room": operation}),
}
started_at = time.process_time()
OPERATIONS[operation]()
print((time.process_time() - started_at) * 1000)
