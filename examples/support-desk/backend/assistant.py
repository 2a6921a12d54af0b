"""Streams the model's answer into a ticket, as one message that grows."""

import asyncio
import contextlib
import functools
import itertools
import logging

from . import model
from .ringpost import Ringpost, RingpostError
from .tickets import DESK

# No account may have this name.
ASSISTANT = "assistant"
# Answers under way for one user. Further questions get none: a model costs money.
ANSWERS_MAX = 3
CONTEXT_MESSAGES = 20
# The model may think or wait for a tool for this long without a word.
SILENCE_MAX_S = 600


class Assistant:
    def __init__(self, ringpost: Ringpost):
        self._ringpost = ringpost
        self._askers: dict[asyncio.Task, str] = {}

    def hear(self, event: dict):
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

    async def _answer(self, event: dict):
        room, id = event["stream"].removeprefix("room:"), event["id"]
        try:
            # Once a person has joined the customer, the assistant speaks only if it is called.
            if f"@{ASSISTANT}" in event["body"] or len(await self._ringpost.members(room)) == 1:
                await self._stream(room, id, await self._context(room))
        except Exception as error:
            if isinstance(error, RingpostError) and error.state == "cancelled":
                return  # Somebody has pressed Stop.
            logging.exception("no complete answer in %s", room)
            # If this fails, too, the message times out.
            with contextlib.suppress(RingpostError):
                await self._ringpost.send(ASSISTANT, room, f"{id}-cancel", type="cancel", target=id)

    async def _context(self, room: str) -> list[dict]:
        return [
            {"role": "assistant" if message["from"] == ASSISTANT else "user", "content": message["body"]}
            for message in await self._ringpost.history(room, CONTEXT_MESSAGES)
            if message["body"] and message["from"] != DESK
        ]

    async def _stream(self, room: str, id: str, context: list[dict]):
        """Each piece has its own id and waits for its receipt. So a failover loses, repeats and reorders none."""
        send = functools.partial(self._ringpost.send, ASSISTANT, room)
        ids = (f"{id}-{number}" for number in itertools.count())
        await send(id, body="", open=True, timeout_s=SILENCE_MAX_S)
        async with contextlib.aclosing(model.generate(context)) as pieces:
            async for piece in pieces:
                await send(next(ids), type="append", target=id, text=piece)
        await send(next(ids), type="append", target=id, done=True)
