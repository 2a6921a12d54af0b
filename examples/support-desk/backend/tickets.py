"""A ticket is the room `ticket:ID`. Its members and its data are all of its state, so there is no table of tickets."""

import secrets

from aiohttp import web
from ringpost import AsyncBackend

from . import moderation
from .login import Login

# The sender of notices. No account may have this name.
DESK = "desk"
TITLE_MAX = 80


class Tickets:
    def __init__(self, ringpost: AsyncBackend, login: Login, agents: list[str]):
        self._ringpost = ringpost
        self._login = login
        self._agents = agents

    async def open(self, request: web.Request):
        customer = self._user(request, "customer")
        # The nodes ask for the moderation of messages only. A title does not pass them as one.
        verdict = moderation.check((await request.post()).get("title"), "customer")
        if not verdict["allow"]:
            raise web.HTTPBadRequest(text=verdict["reason"])
        room = f"ticket:{secrets.token_hex(8)}"
        await self._ringpost.add_member(room, customer)
        await self._ringpost.patch_room_data(room, {"title": verdict["body"][:TITLE_MAX]})
        await self._notice(room, "opened", "Ticket opened. How can we help?")
        return web.json_response({"room": room})

    async def escalate(self, request: web.Request):
        """Adds the agents. The ticket appears in their lists at once, with its history."""
        customer, room = self._user(request, "customer"), request.match_info["room"]
        await self._members(room, writer=customer)
        await self._ringpost.update_members(room, add=self._agents)
        # A new member has nothing unread. This message gives the agents a badge and a push notification.
        await self._notice(room, "escalated", f"{customer} has asked for a person.")
        return web.json_response({})

    async def close(self, request: web.Request):
        """Leaves all members the right to read. The nodes refuse their messages from then on."""
        agent, room = self._user(request, "agent"), request.match_info["room"]
        members = await self._members(room, writer=agent)
        await self._ringpost.update_members(room, add=members, rights="r")
        await self._notice(room, "closed", f"{agent} has closed the ticket.")
        return web.json_response({})

    async def _notice(self, room: str, id: str, text: str):
        """Ringpost stores a message once for each `id`, so a second click causes no second notice."""
        await self._ringpost.send({"from": DESK, "to": {"room": room}, "id": id, "body": text})

    def _user(self, request: web.Request, role: str) -> str:
        account = self._login.account_of(request)
        if account.role != role:
            raise web.HTTPForbidden(text=f"Only {role}s can do that.")
        return account.name

    async def _members(self, room: str, writer: str) -> list[str]:
        """Returns the members if `writer` may write there. The API key may do anything, so this check is ours."""
        members = {member["user"]: member["rights"] for member in (await self._ringpost.get_members(room))["members"]}
        if members.get(writer) != "rw":
            raise web.HTTPForbidden(text="This is not an open ticket of yours.")
        return list(members)
