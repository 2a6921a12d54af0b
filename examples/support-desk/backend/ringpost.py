"""Ringpost's HTTP API, with failover between the nodes. Nothing in this file is about support desks."""

import asyncio
import random
import time
from urllib.parse import quote

import aiohttp

# For a node that hangs. One that is dead refuses the connection at once.
ATTEMPT_TIMEOUT_S = 5
# The cluster replaces a dead node within about five seconds.
RETRY_FOR_S = 30


class RingpostError(Exception):
    """A call has failed for good. After `unreachable` and `unknown` it may have been carried out."""

    def __init__(self, code: str, message: str, state: str | None = None):
        super().__init__(f"{code}: {message}")
        self.code = code
        self.state = state


class Ringpost:
    def __init__(self, admin_urls: list[str], api_key: str):
        self._urls = admin_urls
        self._current = 0
        self._headers = {"Authorization": f"Bearer {api_key}"}

    async def __aenter__(self):
        self._http = aiohttp.ClientSession(headers=self._headers, timeout=aiohttp.ClientTimeout(ATTEMPT_TIMEOUT_S))
        return self

    async def __aexit__(self, *_):
        await self._http.close()

    async def send(self, sender: str, room: str, id: str, **fields) -> dict:
        """Sends a message or a change of one. Ringpost stores it once, however often it gets this `id`."""
        return await self.call("POST", "/v1/send", {"from": sender, "to": {"room": room}, "id": id, **fields})

    async def members(self, room: str) -> dict[str, str]:
        """Returns the first 1,000 members, with their rights."""
        page = await self.call("GET", f"/v1/rooms/{quote(room, safe='')}/members")
        return {member["user"]: member["rights"] for member in page["members"]}

    async def add_members(self, room: str, users: list[str], rights: str = "rw"):
        """Adds members, or changes their rights."""
        await self.call("PATCH", f"/v1/rooms/{quote(room, safe='')}/members", {"add": users, "rights": rights})

    async def data(self, room: str) -> dict:
        """Returns the data of a room. A room without members has none."""
        try:
            return (await self.call("GET", f"/v1/rooms/{quote(room, safe='')}/data"))["data"]
        except RingpostError as error:
            if error.code == "not_found":
                return {}
            raise

    async def set_data(self, room: str, **data):
        """Sets these keys in the data of a room, and keeps the others. The pages of its members follow at once."""
        await self.call("PATCH", f"/v1/rooms/{quote(room, safe='')}/data", data)

    async def history(self, room: str, limit: int) -> list[dict]:
        """Returns the latest messages, the oldest first."""
        return (await self.call("GET", f"/v1/rooms/{quote(room, safe='')}/messages?limit={limit}"))["messages"]

    async def call(self, method: str, path: str, body: dict | None = None) -> dict:
        """Any node answers any call, and all calls are safe to repeat. So after a failure the next node gets it."""
        deadline = time.monotonic() + RETRY_FOR_S
        while True:
            node = self._current
            try:
                async with self._http.request(method, self._urls[node] + path, json=body) as response:
                    answer = await response.json()
                    if response.ok:
                        return answer
                    error = answer["error"]
            except (aiohttp.ClientError, asyncio.TimeoutError) as failure:
                # Not repr(failure): it may show the request's headers, with the key.
                error = {"code": "unknown", "message": f"{type(failure).__name__} {failure}", "retry": True}
            if not error["retry"] or time.monotonic() > deadline:
                raise RingpostError(error["code"], error["message"], error.get("state"))
            self._current = (node + 1) % len(self._urls)
            await asyncio.sleep(random.uniform(0.1, 0.4))
