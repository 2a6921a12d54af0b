"""Handles moderation callbacks and webhook events from the nodes.

The signature is the only proof that a request came from a node, so every handler verifies it.
"""

from collections import OrderedDict

from aiohttp import web
from ringpost import AsyncBackend, RingpostError, verify_events, verify_callback

from . import moderation, push
from .assistant import Assistant

# Number of recent event IDs to remember for deduplication.
HANDLED_MAX = 100_000


class Hooks:
    def __init__(self, secret: str, ringpost: AsyncBackend, assistant: Assistant):
        self._secret = secret
        self._ringpost = ringpost
        self._assistant = assistant
        self._handled: OrderedDict[str, None] = OrderedDict()

    async def access(self, request: web.Request):
        callback = await self._verify(request, verify_callback)
        if callback["action"] == "check":
            return web.json_response(moderation.check(callback["body"], callback["claims"]["role"]))
        if callback["action"] == "call":
            return web.json_response({"error": "Unknown method."})
        return web.json_response({"allow": False})

    async def events(self, request: web.Request):
        for event in await self._verify(request, verify_events):
            # Fetch before deduplicating: this call can wait for a failover, during which the node
            # may redeliver the event.
            data = await self._room_data(event["stream"].removeprefix("room:")) if event["type"] == "unread" else {}
            # Events are delivered at least once. After a crash, another node may resend recent
            # ones.
            if event["id"] in self._handled:
                continue
            if event["type"] == "unread":
                await push.notify(event, data.get("title", "Your ticket"))
            elif event["type"] == "message":
                self._assistant.on_message(event)
            self._handled[event["id"]] = None
            if len(self._handled) > HANDLED_MAX:
                self._handled.popitem(last=False)
        return web.Response(status=204)

    async def _room_data(self, room: str) -> dict:
        try:
            return (await self._ringpost.get_room_data(room))["data"]
        except RingpostError as error:
            if error.code == "not_found":  # The room no longer has any members.
                return {}
            raise

    async def _verify(self, request: web.Request, verify):
        try:
            return verify(await request.read(), request.headers, self._secret)
        except RingpostError as error:
            raise web.HTTPUnauthorized(text=error.message) from error
