"""The requests of the nodes: questions about messages, and events. Only the signature shows that a node has sent one."""

from collections import OrderedDict

from aiohttp import web
from ringpost import AsyncBackend, RingpostError, verify_events, verify_question

from . import moderation, push
from .assistant import Assistant

# Ids of handled events. Beyond this number the oldest is forgotten.
HANDLED_MAX = 100_000


class Hooks:
    def __init__(self, secret: str, ringpost: AsyncBackend, assistant: Assistant):
        self._secret = secret
        self._ringpost = ringpost
        self._assistant = assistant
        self._handled: OrderedDict[str, None] = OrderedDict()

    async def access(self, request: web.Request):
        question = await self._verified(request, verify_question)
        if question["action"] == "check":
            return web.json_response(moderation.check(question["body"], question["claims"]["role"]))
        if question["action"] == "call":
            return web.json_response({"error": "There is no such method."})
        return web.json_response({"allow": False})

    async def events(self, request: web.Request):
        for event in await self._verified(request, verify_events):
            # Before the check for repeats: while this waits for a failover, the node may send the event again.
            data = await self._data(event["stream"].removeprefix("room:")) if event["type"] == "unread" else {}
            # Events come at least once. After a crash, another node may repeat the last ones.
            if event["id"] in self._handled:
                continue
            if event["type"] == "unread":
                await push.notify(event, data.get("title", "Your ticket"))
            elif event["type"] == "message":
                self._assistant.hear(event)
            self._handled[event["id"]] = None
            if len(self._handled) > HANDLED_MAX:
                self._handled.popitem(last=False)
        return web.Response(status=204)

    async def _data(self, room: str) -> dict:
        try:
            return (await self._ringpost.get_room_data(room))["data"]
        except RingpostError as error:
            if error.code == "not_found":  # The room has lost its members meanwhile.
                return {}
            raise

    async def _verified(self, request: web.Request, verify):
        try:
            return verify(await request.read(), request.headers, self._secret)
        except RingpostError as error:
            raise web.HTTPUnauthorized(text=error.message) from error
