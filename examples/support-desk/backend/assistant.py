"""Streams the model's answer into a ticket, as one message that grows."""

import asyncio
import logging

from ringpost import AsyncBackend
from ringpost.webhook_types import MessageEvent

from . import model
from .tickets import DESK

# No account may have this name.
ASSISTANT = "assistant"
# Answers under way for one user. Further questions get none: a model costs money.
ANSWERS_MAX = 3
CONTEXT_MESSAGES = 20


class Assistant:
    def __init__(self, ringpost: AsyncBackend):
        self._ringpost = ringpost
        self._askers: dict[asyncio.Task, str] = {}

    def hear(self, event: MessageEvent):
        """Gets a `message` event. Returns at once, because the ticket's next events wait for the webhook's answer."""
        user = event["from"]
        if user in (ASSISTANT, DESK) or event.get("state") == "deleted":
            return
        if list(self._askers.values()).count(user) < ANSWERS_MAX:
            task = asyncio.create_task(self._answer(event))
            self._askers[task] = user
            task.add_done_callback(self._askers.pop)

    async def stop(self):
        for task in self._askers:
            task.cancel()
        await asyncio.gather(*self._askers, return_exceptions=True)

    async def _answer(self, event: MessageEvent):
        room = event["stream"].removeprefix("room:")
        try:
            # Once a person has joined the customer, the assistant speaks only if it is called.
            if f"@{ASSISTANT}" in event["body"] or (await self._ringpost.get_members(room))["count"] == 1:
                answer = model.generate(await self._context(room))
                await self._ringpost.pipe(answer, from_=ASSISTANT, to={"room": room}, id=event["id"])
        except Exception:
            logging.exception("no complete answer in %s", room)

    async def _context(self, room: str) -> list[dict]:
        return [
            {"role": "assistant" if message["from"] == ASSISTANT else "user", "content": message["body"]}
            for message in (await self._ringpost.get_room_messages(room, limit=CONTEXT_MESSAGES))["messages"]
            if message["body"] and message["from"] != DESK
        ]
