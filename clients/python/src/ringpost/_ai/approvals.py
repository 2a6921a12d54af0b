"""Checks that a request decides only the tool calls of responses that its user has asked for."""

import contextlib
import json
from collections.abc import AsyncGenerator, Iterator, Mapping
from typing import Any

from .._async.backend import AsyncBackend
from ..types import GetRoomMessagesParametersQuery
from .chunks import Part
from .options import Options
from .request import NOT_THE_ASKER, Rejection, Request, as_dict, as_list, as_text

# How many messages are searched. The first page is small, and nearly always enough.
FIRST_PAGE_MAX = 10
MESSAGES_MAX = 1000


async def check_decisions(backend: AsyncBackend, request: Request, options: Options) -> None:
    """Searches the room backward until it has found everything that the request refers to.

    Raises:
        Rejection: The request decides another user's call, or one that was never made.
    """
    continued, approvals = set(request.continued), set(request.approvals)
    async with contextlib.aclosing(newest_first(backend, options.room)) as messages:
        async for message in messages:
            for asker, chunk in chunks_of(message, options.assistant):
                id = as_text(chunk.get("messageId"))
                call = as_text(chunk.get("toolCallId")), as_text(chunk.get("approvalId"))
                if chunk.get("type") == "start" and id in continued:
                    continued.remove(id)
                elif chunk.get("type") == "tool-approval-request" and call in approvals:
                    approvals.remove(call)
                else:
                    continue
                if asker != options.user:
                    raise Rejection(403, NOT_THE_ASKER)
            if not continued and not approvals:
                return
    # A response that only the app has stored can be continued, but not approved.
    if approvals:
        raise Rejection(403, NOT_THE_ASKER)


async def newest_first(backend: AsyncBackend, room: str) -> AsyncGenerator[Mapping[str, Any]]:
    query: GetRoomMessagesParametersQuery = {"limit": FIRST_PAGE_MAX}
    remaining = MESSAGES_MAX
    while remaining > 0:
        page = await backend.get_room_messages(room, **query)
        # The position is unknown by now, and the page has the latest messages again.
        if "before" in query and page.get("recovered") is False:
            return
        for message in reversed(page["messages"]):
            yield message
        if not page.get("more") or not page["messages"]:
            return
        oldest = page["messages"][0]
        remaining -= len(page["messages"])
        query = {"limit": remaining, "before": f"{oldest['epoch']}:{oldest['offset']}"}


def chunks_of(message: Mapping[str, Any], assistant: str) -> Iterator[tuple[object, Part]]:
    """If a message is a response, yields its chunks, each with the user who asked for it."""
    parts = [as_dict(part) for part in as_list(message.get("body"))]
    if message["from"] != assistant or not parts or parts[0].get("type") != "ringpost-answer":
        return
    for part in parts[1:]:
        if part.get("type") == "ringpost-json":
            try:
                part = as_dict(json.loads(part.get("text", "")))
            except ValueError:
                # The response ends in the middle of this chunk.
                return
        yield parts[0].get("askedBy"), part
