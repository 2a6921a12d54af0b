"""Streams the model's response into a ticket as a single open message."""

import asyncio
import logging

from ringpost import AsyncBackend
from ringpost.webhook_types import MessageEvent

from . import model
from .bodies import text_of
from .tickets import DESK

# Reserved: no account may use this name.
ASSISTANT = "assistant"
# Maximum concurrent responses per user, to limit model costs. Further messages get no response.
RESPONSES_MAX = 3
CONTEXT_MESSAGES = 20


class Assistant:
    def __init__(self, ringpost: AsyncBackend):
        self._ringpost = ringpost
        self._user_by_task: dict[asyncio.Task, str] = {}

    def on_message(self, event: MessageEvent):
        """Starts a response to a `message` event.

        This returns immediately, because the ticket's next events are not delivered until the
        webhook responds.
        """
        user = event["from"]
        if user in (ASSISTANT, DESK) or event.get("state") == "deleted":
            return
        if list(self._user_by_task.values()).count(user) < RESPONSES_MAX:
            task = asyncio.create_task(self._respond(event))
            self._user_by_task[task] = user
            task.add_done_callback(self._user_by_task.pop)

    async def stop(self):
        for task in self._user_by_task:
            task.cancel()
        await asyncio.gather(*self._user_by_task, return_exceptions=True)

    async def _respond(self, event: MessageEvent):
        room = event["stream"].removeprefix("room:")
        try:
            # Once an agent has joined, the assistant responds only when it is mentioned.
            if f"@{ASSISTANT}" in text_of(event["body"]) or (await self._ringpost.get_members(room))["count"] == 1:
                deltas = model.generate(await self._context(room))
                await self._ringpost.pipe(deltas, from_=ASSISTANT, to={"room": room}, id=event["id"])
        except Exception:
            logging.exception("failed to complete a response in %s", room)

    async def _context(self, room: str) -> list[dict]:
        return [
            {"role": "assistant" if message["from"] == ASSISTANT else "user", "content": text_of(message["body"])}
            for message in (await self._ringpost.get_room_messages(room, limit=CONTEXT_MESSAGES))["messages"]
            if message["body"] and message["from"] != DESK
        ]
