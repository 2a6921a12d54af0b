"""Ticket routes.

Each ticket is a room named `ticket:ID`. The room's members and data hold all of the ticket's state,
so no database table is needed.
"""

import secrets

from aiohttp import web
from ringpost import AsyncBackend

from . import moderation
from .login import Login

# The sender of system notices. Reserved: no account may use this name.
DESK = "desk"
TITLE_MAX = 80


class Tickets:
    def __init__(self, ringpost: AsyncBackend, login: Login, agents: list[str]):
        self._ringpost = ringpost
        self._login = login
        self._agents = agents

    async def open(self, request: web.Request):
        customer = self._require_role(request, "customer")
        # Nodes request moderation only for messages. A title is room data, so check it here.
        verdict = moderation.check((await request.post()).get("title"), "customer")
        if not verdict["allow"]:
            raise web.HTTPBadRequest(text=verdict["reason"])
        room = f"ticket:{secrets.token_hex(8)}"
        await self._ringpost.add_member(room, customer)
        await self._ringpost.patch_room_data(room, {"title": verdict["body"][:TITLE_MAX]})
        await self._post_notice(room, "opened", "Ticket opened. How can we help?")
        return web.json_response({"room": room})

    async def escalate(self, request: web.Request):
        """Adds the agents, who immediately see the ticket and its history."""
        customer, room = self._require_role(request, "customer"), request.match_info["room"]
        await self._members_if_writable(room, writer=customer)
        await self._ringpost.update_members(room, add=self._agents)
        # New members start with nothing unread, so send a message to trigger a badge and a push.
        await self._post_notice(room, "escalated", f"{customer} asked to talk to a person.")
        return web.json_response({})

    async def close(self, request: web.Request):
        """Makes every member read-only, so that the nodes reject further messages."""
        agent, room = self._require_role(request, "agent"), request.match_info["room"]
        members = await self._members_if_writable(room, writer=agent)
        await self._ringpost.update_members(room, add=members, permissions="r")
        await self._post_notice(room, "closed", f"{agent} closed the ticket.")
        return web.json_response({})

    async def _post_notice(self, room: str, id: str, text: str):
        """Posts a system notice. Ringpost deduplicates by `id`, so a double click posts it once."""
        await self._ringpost.send({"from": DESK, "to": {"room": room}, "id": id, "body": text})

    def _require_role(self, request: web.Request, role: str) -> str:
        account = self._login.account_of(request)
        if account.role != role:
            raise web.HTTPForbidden(text=f"Only {role}s can do that.")
        return account.name

    async def _members_if_writable(self, room: str, writer: str) -> list[str]:
        """Returns the room's members, after checking that `writer` has write permission.

        The API key bypasses access control, so the backend has to make this check itself.
        """
        members = {member["user"]: member["permissions"] for member in (await self._ringpost.get_members(room))["members"]}
        if members.get(writer) != "rw":
            raise web.HTTPForbidden(text="This ticket is closed or is not yours.")
        return list(members)
