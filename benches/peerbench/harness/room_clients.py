"""The clients of room_app.py. They record what was acknowledged, and how long they had to wait."""

import asyncio
import random
import re
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from . import BenchError
from .cluster import TIMEOUT_SECONDS, Address, Cluster
from .proxies import upgrade_request
from .room_app import CLOSE, TEXT, frame, load, read_frame

UPDATE_INTERVAL_SECONDS = 1
# A client reconnects after this many updates, like a user who reloads the page. If nobody ever did,
# a proxy that sends a room's new connections elsewhere would go unnoticed.
UPDATES_PER_VISIT = range(5, 26)
# The first attempt to reconnect is immediate. This is the delay before each further one.
RETRY_SECONDS = 0.1
# Where machines fail silently, a client tries another address after the delay of RFC 8305, and gives up
# on a handshake or an acknowledgment as a client with heartbeats would.
CONNECT_SECONDS = 0.25
PATIENCE_SECONDS = 2
# In Python 3.10, asyncio's timeout is not an `OSError`.
ENDED = (OSError, EOFError, asyncio.TimeoutError)


class Clients:
    """Two clients per room, which connect to a random one of `cluster.nodes`."""

    def __init__(self, cluster, rooms, one_sleeps, gives_up=False):
        self.cluster = cluster
        self.gives_up = gives_up
        self.connect_timeout, self.patience = (CONNECT_SECONDS, PATIENCE_SECONDS) if gives_up else (None, None)
        self.rooms = [f"r{index}" for index in range(rooms)]
        self.sleeping = self.rooms if one_sleeps else []
        # The room of each client that is awake.
        self.awake = self.rooms if one_sleeps else self.rooms * 2
        self.acknowledged = defaultdict(set)
        self.acknowledged_by = {}
        # The apps that have served each room.
        self.apps = defaultdict(set)
        self.disconnected = set()
        # The longest time from the end of a connection until the client's next acknowledgment.
        self.longest_pause = 0
        # The longest time between two acknowledgments in each room, to either of its clients.
        self.longest_gaps = defaultdict(float)
        self._last_acknowledged = {}
        self._served = set()
        self._updates = count()

    async def run(self, change):
        """Calls the blocking function `change` under load, and waits until every client is served again."""
        sleepers = [
            (await asyncio.wait_for(self._connect(room, self._pick()), TIMEOUT_SECONDS))[1] for room in self.sleeping
        ]
        for writer in sleepers:
            # A sleeping client never reads, so it never answers a Close frame either.
            writer.transport.pause_reading()
        tasks = [asyncio.create_task(self._run_client(*client)) for client in enumerate(self.awake)]
        try:
            await self._wait_until_served()
            await asyncio.to_thread(change)
            await self._wait_until_served()
        finally:
            for task in tasks:
                task.cancel()
            for writer in sleepers:
                writer.close()

    def missing_from(self, store: Path) -> set[bytes]:
        """Returns the updates that were acknowledged, but are not in the store."""
        return set().union(*(updates.difference(load(store, room)) for room, updates in self.acknowledged.items()))

    async def _wait_until_served(self):
        self._served.clear()
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while waiting := len(self.awake) - len(self._served):
            if time.monotonic() > deadline:
                raise BenchError(f"{waiting} clients were not served for {TIMEOUT_SECONDS} s")
            await asyncio.sleep(RETRY_SECONDS)

    def _pick(self, failed: Address | None = None) -> Address:
        """A client that gives up goes on to another address, or its bad luck would be the longest outage."""
        return random.choice([node for node in self.cluster.nodes if not (self.gives_up and node == failed)])

    async def _connect(self, room, node):
        reader, writer = await asyncio.wait_for(asyncio.open_connection(*node), self.connect_timeout)
        try:
            writer.write(upgrade_request(node, room))
            head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), self.patience)
            if not (app := re.search(rb"(?i)\r\napp: (\S+)", head)):
                raise ConnectionError(f"the upgrade failed: {head[:100]}")
        except BaseException:
            writer.close()
            raise
        self.apps[room].add(app[1])
        return reader, writer, app[1]

    async def _run_client(self, client, room):
        await asyncio.sleep(random.random() * UPDATE_INTERVAL_SECONDS)
        ended = failed = None
        while True:
            node = self._pick(failed)
            try:
                reader, writer, app = await self._connect(room, node)
            except ENDED:
                failed = node
                await asyncio.sleep(RETRY_SECONDS)
                continue
            with closing(writer):
                try:
                    async for update in _visit(reader, writer, self._updates, self.patience):
                        self._record(room, update, app)
                        self._served.add(client)
                        if ended:
                            self.longest_pause = max(self.longest_pause, time.monotonic() - ended)
                            ended = None
                    failed = None
                except ENDED:
                    failed = node
                    self.disconnected.add(client)
                writer.write(frame(CLOSE, b"", is_client=True))
            ended = ended or time.monotonic()

    def _record(self, room: str, update: bytes, app: bytes) -> None:
        self.acknowledged_by[update] = app
        self.acknowledged[room].add(update)
        now = time.monotonic()
        self.longest_gaps[room] = max(self.longest_gaps[room], now - self._last_acknowledged.get(room, now))
        self._last_acknowledged[room] = now


class Players(Clients):
    """One client per room, which stays until it is disconnected, and then reconnects at once."""

    def __init__(self, cluster: Cluster, rooms: int) -> None:
        super().__init__(cluster, rooms, one_sleeps=False)
        self.awake = self.rooms
        # For each move, the seconds from the end of a connection until another app accepted the next.
        self.pauses: list[float] = []

    async def visit_once(self, rooms: Iterable[str]) -> None:
        """Leaves one update in each of these rooms, and no connection."""
        for room in rooms:
            reader, writer, app = await self._connect(room, self._pick())
            with closing(writer):
                self._record(room, await anext(_visit(reader, writer, self._updates, None)), app)
                writer.write(frame(CLOSE, b"", is_client=True))

    async def _run_client(self, client: int, room: str) -> None:
        await asyncio.sleep(random.random() * UPDATE_INTERVAL_SECONDS)
        previous_app, ended = None, 0.0
        while True:
            try:
                reader, writer, app = await self._connect(room, self._pick())
            except ENDED:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if previous_app not in (None, app):
                self.pauses.append(time.monotonic() - ended)
            with closing(writer):
                with suppress(*ENDED):
                    while True:
                        async for update in _visit(reader, writer, self._updates, None):
                            self._record(room, update, app)
                            self._served.add(client)
                previous_app, ended = app, time.monotonic()
                self.disconnected.add(client)
                writer.write(frame(CLOSE, b"", is_client=True))


async def _visit(reader, writer, updates, patience):
    """Yields each update once it is acknowledged. Raises if the other side ends the connection."""
    for _ in range(random.choice(UPDATES_PER_VISIT)):
        update = b"%d" % next(updates)
        writer.write(frame(TEXT, update, is_client=True))
        if await asyncio.wait_for(read_frame(reader), patience) != (TEXT, update):
            raise EOFError
        yield update
        # The app sends nothing by itself, so anything that arrives now is the end.
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(reader.read(1), UPDATE_INTERVAL_SECONDS)
            raise EOFError
