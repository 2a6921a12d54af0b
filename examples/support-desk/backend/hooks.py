"""The requests of the nodes: questions about messages, and events. Only the signature shows that a node has sent one."""

import hmac
import json
import re
import time
from collections import OrderedDict

from aiohttp import web

from . import moderation, push
from .assistant import Assistant
from .ringpost import Ringpost

SIGNATURE = re.compile(r"t=([0-9]{1,12}),v1=([0-9a-f]{64})")
SIGNATURE_AGE_MAX_S = 300
# Ids of handled events. Beyond this number the oldest is forgotten.
HANDLED_MAX = 100_000


class Hooks:
    def __init__(self, secret: str, ringpost: Ringpost, assistant: Assistant):
        self._secret = secret.encode()
        self._ringpost = ringpost
        self._assistant = assistant
        self._handled: OrderedDict[str, None] = OrderedDict()

    async def access(self, request: web.Request):
        question = await self._verified(request)
        if question["action"] == "check":
            return web.json_response(moderation.check(question["body"], question["claims"]["role"]))
        if question["action"] == "call":
            return web.json_response({"error": "There is no such method."})
        return web.json_response({"allow": False})

    async def events(self, request: web.Request):
        for event in (await self._verified(request))["events"]:
            # Before the check for repeats: while this waits for a failover, the node may send the event again.
            data = await self._ringpost.data(event["stream"].removeprefix("room:")) if event["type"] == "unread" else {}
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

    async def _verified(self, request: web.Request) -> dict:
        if signature := SIGNATURE.fullmatch(request.headers.get("Ringpost-Signature", "")):
            signed_at, given = signature.groups()
            body = await request.read()
            wanted = hmac.new(self._secret, signed_at.encode() + b"." + body, "sha256").hexdigest()
            if hmac.compare_digest(given, wanted) and abs(time.time() - int(signed_at)) < SIGNATURE_AGE_MAX_S:
                return json.loads(body)
        raise web.HTTPUnauthorized(text="The signature is wrong or too old.")
