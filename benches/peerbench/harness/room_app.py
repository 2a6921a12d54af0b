"""A stateful WebSocket app for the handoff comparison. Usage: room_app.py HOST PORT STORE [MODE]

It loads a room on its first socket, acknowledges each update at once, and saves the room
periodically and after its last socket. The store is a directory that all instances share, with one
file per room. A save overwrites the file, so two open copies of a room lose each other's updates.

In mode `on-exit`, it never unloads a room, and saves only on SIGTERM. In modes `saved` and
`in-memory`, it also has a handoff route: see `CooperativeApp`.
"""

import asyncio
import base64
import fcntl
import hashlib
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import cycle
from pathlib import Path

SAVE_INTERVAL_SECONDS = 2
# How long the last save takes, as with a slow database. A much faster one would land before a client
# can reconnect, so a proxy without a handoff would lose nothing either.
SAVE_SECONDS = 0.3
HANDOFF_PATH = "/handoff"
# A room that is handed off is padded to this size.
STATE_BYTES = 10 * 1024
# From RFC 6455.
TEXT, CLOSE = 1, 8
ACCEPT_SUFFIX = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"


def frame(opcode, payload, is_client=False):
    """Encodes a WebSocket frame of under 126 bytes. A client's mask is zero, which changes nothing."""
    return bytes([0x80 | opcode, is_client << 7 | len(payload)]) + bytes(4 * is_client) + payload


async def read_frame(reader):
    """Returns the opcode and payload of a frame of under 126 bytes."""
    first, second = await reader.readexactly(2)
    mask = await reader.readexactly(4) if second & 0x80 else bytes(4)
    payload = await reader.readexactly(second & 0x7F)
    return first & 0x0F, bytes(byte ^ key for byte, key in zip(payload, cycle(mask)))


def load(store, room):
    """Returns the updates that were saved for a room."""
    return (store / room).read_bytes().split() if (store / room).exists() else []


def was_split(store: Path, room: str) -> bool:
    """Returns whether two instances ever had a room in memory at the same time."""
    return (store / f"{room}.split").exists()


def _watch(store: Path, room: str) -> int:
    """Returns a file to close when the room is unloaded. Its lock only detects a second copy, and stops nothing."""
    lock = os.open(store / f"{room}.lock", os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        (store / f"{room}.split").touch()
    return lock


class App:
    def __init__(self, store, saves_early):
        self.store = store
        self.saves_early = saves_early
        self.rooms = {}
        self.locks = {}
        self.sockets = Counter()

    async def run(self, host, port):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stop)
        async with await asyncio.start_server(self._serve, host, port, backlog=1024):
            while True:
                await asyncio.sleep(SAVE_INTERVAL_SECONDS)
                if self.saves_early:
                    self._save(self.rooms)

    def _stop(self):
        # The best case for any proxy: no socket closes, and none is refused, until all is saved.
        self._save(self.rooms)
        os._exit(0)

    def _save(self, rooms):
        draft = self.store / f"draft-{os.getpid()}"
        for room in rooms:
            draft.write_bytes(b" ".join(self.rooms[room]))
            draft.replace(self.store / room)

    async def _serve(self, reader, writer):
        with suppress(OSError, EOFError):
            while not (nonce := re.search(rb"(?i)websocket-key: (\S+)", head := await reader.readuntil(b"\r\n\r\n"))):
                writer.write(await self._answer(head, reader))
            accept = base64.b64encode(hashlib.sha1(nonce[1] + ACCEPT_SUFFIX).digest())
            # The `App` header tells the harness where a room was routed.
            writer.write(
                b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                b"Sec-WebSocket-Accept: %s\r\nApp: %d\r\n\r\n" % (accept, os.getpid())
            )
            await self._join(re.search(rb"\?key=(\w+)", head)[1].decode(), reader, writer)
        writer.close()

    async def _answer(self, head: bytes, reader: asyncio.StreamReader) -> bytes:
        """Returns the response to a request that is not an upgrade."""
        return NO_CONTENT

    def _load(self, room: str) -> None:
        self.locks[room] = _watch(self.store, room)
        self.rooms[room] = load(self.store, room)

    async def _join(self, room, reader, writer):
        if room not in self.rooms:
            self._load(room)
        self.sockets[room] += 1
        try:
            while (received := await read_frame(reader))[0] == TEXT:
                self.rooms[room].append(received[1])
                writer.write(frame(*received))
            writer.write(frame(*received))
        finally:
            writer.close()
            # The socket counts until now, so a client that returns meanwhile finds the room loaded.
            await asyncio.sleep(SAVE_SECONDS)
            self.sockets[room] -= 1
            if self.saves_early and not self.sockets[room]:
                self._save([room])
                del self.rooms[room]
                os.close(self.locks.pop(room))


def _header(head: bytes, name: str) -> str:
    found = re.search(rf"(?i)\r\n{name}: ([^\r]*)", head.decode())
    return found[1] if found else ""


def _ok(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nApp: %d\r\nContent-Length: %d\r\n\r\n%s" % (os.getpid(), len(body), body)


class CooperativeApp(App):
    """Keeps a room until it is asked to let go. It then saves it or, without a store, answers with its state.

    `GET /updates?key=ROOM` returns what a client that joined the room would find.
    """

    def __init__(self, store: Path, has_store: bool) -> None:
        super().__init__(store, saves_early=False)
        self.has_store = has_store

    def _save(self, rooms: Iterable[str]) -> None:
        if self.has_store:
            super()._save(rooms)

    def _load(self, room: str) -> None:
        self.rooms[room] = load(self.store, room)

    async def _answer(self, head: bytes, reader: asyncio.StreamReader) -> bytes:
        method, target, _ = head.decode().split(" ", 2)
        path, _, room = target.partition("?key=")
        body = await reader.readexactly(int(_header(head, "content-length") or 0))
        if path == "/updates":
            return _ok(b" ".join(self.rooms.get(room) or load(self.store, room)))
        if path != HANDOFF_PATH:
            return NO_CONTENT
        if _header(head, "authorization") != f"Bearer {os.environ['RINGPOST_HANDOFF_SECRET']}":
            return b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n"
        room = _header(head, "ringpost-key")
        if method == "PUT":
            self.rooms[room] = body.split()
        elif room in self.rooms:
            self._save([room])
            updates = self.rooms.pop(room)
            if not self.has_store:
                return _ok(b" ".join(updates).ljust(STATE_BYTES))
        return NO_CONTENT


if __name__ == "__main__":
    host, port, store, *mode = sys.argv[1:]
    if mode in (["saved"], ["in-memory"]):
        app = CooperativeApp(Path(store), has_store=mode == ["saved"])
    else:
        app = App(Path(store), saves_early=mode != ["on-exit"])
    asyncio.run(app.run(host, int(port)))
