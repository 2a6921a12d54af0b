"""The clients of room_app.py. They record what was acknowledged, and how long they had to wait."""

import asyncio
import random
import re
import time
from collections import defaultdict
from contextlib import closing, suppress
from itertools import count

from . import BenchError
from .cluster import TIMEOUT_SECONDS
from .proxies import upgrade_request
from .room_app import CLOSE, TEXT, frame, read_frame

UPDATE_INTERVAL_SECONDS = 1
# A client reconnects after this many updates, like a user who reloads the page. If nobody ever did,
# a proxy that sends a room's new connections elsewhere would go unnoticed.
UPDATES_PER_VISIT = range(5, 26)
# The first attempt to reconnect is immediate. This is the delay before each further one.
RETRY_SECONDS = 0.1


class Clients:
    """Two clients per room, which connect to a random one of `cluster.nodes`."""

    def __init__(self, cluster, rooms, one_sleeps):
        self.cluster = cluster
        self.rooms = [f"r{index}" for index in range(rooms)]
        self.sleeping = self.rooms if one_sleeps else []
        # The room of each client that is awake.
        self.awake = self.rooms if one_sleeps else self.rooms * 2
        self.acknowledged = defaultdict(set)
        # The apps that have served each room.
        self.apps = defaultdict(set)
        self.disconnected = set()
        # The longest time from the end of a connection until the client's next acknowledgment.
        self.longest_pause = 0
        self._served = set()
        self._updates = count()

    async def run(self, change):
        """Calls the blocking function `change` under load, and waits until every client is served again."""
        sleepers = [(await asyncio.wait_for(self._connect(room), TIMEOUT_SECONDS))[1] for room in self.sleeping]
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

    async def _wait_until_served(self):
        self._served.clear()
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while waiting := len(self.awake) - len(self._served):
            if time.monotonic() > deadline:
                raise BenchError(f"{waiting} clients were not served for {TIMEOUT_SECONDS} s")
            await asyncio.sleep(RETRY_SECONDS)

    async def _connect(self, room):
        node = random.choice(self.cluster.nodes)
        reader, writer = await asyncio.open_connection(*node)
        try:
            writer.write(upgrade_request(node, room))
            head = await reader.readuntil(b"\r\n\r\n")
            if not (app := re.search(rb"(?i)\r\napp: (\S+)", head)):
                raise ConnectionError(f"the upgrade failed: {head[:100]}")
        except BaseException:
            writer.close()
            raise
        self.apps[room].add(app[1])
        return reader, writer

    async def _run_client(self, client, room):
        await asyncio.sleep(random.random() * UPDATE_INTERVAL_SECONDS)
        ended = None
        while True:
            try:
                reader, writer = await self._connect(room)
            except (OSError, EOFError):
                await asyncio.sleep(RETRY_SECONDS)
                continue
            with closing(writer):
                try:
                    async for update in _visit(reader, writer, self._updates):
                        self.acknowledged[room].add(update)
                        self._served.add(client)
                        if ended:
                            self.longest_pause = max(self.longest_pause, time.monotonic() - ended)
                            ended = None
                except (OSError, EOFError):
                    self.disconnected.add(client)
                writer.write(frame(CLOSE, b"", is_client=True))
            ended = ended or time.monotonic()


async def _visit(reader, writer, updates):
    """Yields each update once it is acknowledged. Raises if the other side ends the connection."""
    for _ in range(random.choice(UPDATES_PER_VISIT)):
        update = b"%d" % next(updates)
        writer.write(frame(TEXT, update, is_client=True))
        if await read_frame(reader) != (TEXT, update):
            raise EOFError
        yield update
        # The app sends nothing by itself, so anything that arrives now is the end.
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(reader.read(1), UPDATE_INTERVAL_SECONDS)
            raise EOFError
