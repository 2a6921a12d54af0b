"""Stores a user's request and opens its response.

The response's ID is the lock on the turn. It derives from the request, and a room accepts an ID
only once. Of all copies of a request, at any number of backends, one therefore calls the model.
"""

import hashlib
from typing import Any, cast

from .._async.backend import AsyncBackend
from .._error import RingpostError
from .._http import encode
from .._retries import new_id
from ..types import Message
from .chunks import Part, omit, pick
from .fit import fit_request
from .options import Options
from .request import ALREADY_CLAIMED, Rejection, Request, as_dict, decisions_in, is_user_part


class Claim:
    """One call's attempt to claim a turn."""

    def __init__(self, request: Request, options: Options) -> None:
        self._request = request
        self._options = options
        self._run = new_id()
        self._body: Part | None = None
        self._decisions = decisions_in(request.message["parts"]) if request.is_continuation else []
        self._approval_id = next((item["approval"].get("id") for item in self._decisions if "approval" in item), None)
        self._key = self._derive_key()

    async def acquire(self, backend: AsyncBackend) -> Message:
        """Returns the message that opened the response. It is safe to retry after an outage.

        Raises:
            Rejection: The user's name is reserved, or another call has claimed the turn.
        """
        return await self._open(backend, await self._store(backend))

    async def _store(self, backend: AsyncBackend) -> str:
        """Stores the request with the user's permissions, and returns its ID in the room."""
        request, options = self._request, self._options
        if not options.user or options.user == options.assistant:
            raise Rejection(403, "You may not write in this chat.")
        self._body = self._body or await fit_request(self._full_body(), options)
        id = self._run if request.is_continuation else self._key
        message = {"from": options.user, "to": {"room": options.room}, "id": id, "body": self._body}
        silent = request.is_continuation or request.is_regeneration
        await backend.send(cast(Message, {**message, "silent": silent, "as_user": True}))
        return id

    def _full_body(self) -> Part:
        message = self._request.message
        if self._request.is_continuation:
            return {"continues": message["id"], "decisions": self._decisions}
        # A regeneration may follow a greeting. The user must not become its author.
        parts = [] if message.get("role") == "assistant" else list(filter(is_user_part, message["parts"]))
        body = {"id": message["id"], **self._request.place, "parts": parts, **pick(message, "metadata")}
        extra = omit(message, "id", "parts", "metadata", "role")
        return {**body, "extra": extra} if extra else body

    async def _open(self, backend: AsyncBackend, request_id: str) -> Message:
        request, options = self._request, self._options
        header = {"type": "ringpost-answer", "askedBy": options.user, "request": request_id, "run": self._run}
        header["continues" if request.is_continuation else "parent"] = request.message["id"]
        opening: Message = {
            "from": options.assistant,
            "to": {"room": options.room},
            "id": self._key,
            "body": [header],
            "open": True,
            "timeout_s": options.timeout_s,
        }
        if not (await backend.send(opening)).get("duplicate"):
            return opening
        first = await self._load_first(backend)
        parts = first["body"] if isinstance(first.get("body"), list) and first["body"] else [None]
        # The first message may be our own, whose receipt was lost.
        if as_dict(parts[0]).get("run") == self._run:
            return opening
        has_failed = as_dict(parts[-1]).get("type") == "error" or first.get("state") in ("cancelled", "timed_out")
        if not has_failed or self._approval_id:
            raise Rejection(409, ALREADY_CLAIMED)
        opening["id"] = self._run
        await backend.send(opening)
        return opening

    async def _load_first(self, backend: AsyncBackend) -> dict[str, Any]:
        room, assistant = self._options.room, self._options.assistant
        try:
            page = await backend.get_room_messages(room, around_from=assistant, around_id=self._key, limit=1)
        except RingpostError:
            # The turn is taken, so the model must not start even if this read fails.
            return {}
        return dict(page["messages"][0]) if page["messages"] else {}

    def _derive_key(self) -> str:
        """Two edits or regenerations can have equal bodies, so those are never duplicates."""
        id, parts = self._request.message["id"], self._request.message["parts"]
        if self._request.is_continuation:
            return digest(id, len(parts) if self._approval_id is None else self._approval_id)
        return digest(self._options.user, id, parts) if self._request.is_new else self._run


def digest(*values: object) -> str:
    """Returns 128 bits of a hash, in hex."""
    return hashlib.sha256(encode(values)).hexdigest()[:32]
