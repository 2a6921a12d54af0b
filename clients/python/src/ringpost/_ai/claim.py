"""Stores a user's request and opens its response.

The response's ID is the lock on the turn. It derives from the request, and a room accepts an ID
only once. Of all copies of a request, at any number of backends, one therefore calls the model.
"""

import functools
import hashlib
from typing import Any, cast

from .._async.backend import AsyncBackend
from .._error import RingpostError
from .._http import encode
from .._retries import new_id
from ..types import Message
from .approvals import check_decisions
from .chunks import Part, omit, pick
from .fit import fit_request, request_fits
from .options import Options
from .request import ALREADY_CLAIMED, Rejection, Request, approvals_in, as_dict, decisions_in, is_user_part

# Each failed attempt costs a retry two requests. After this many, it no longer checks for more.
ATTEMPTS_MAX = 10


class Claim:
    """One call's attempt to claim a turn."""

    def __init__(self, request: Request, options: Options) -> None:
        self._request = request
        self._options = options
        self._run = new_id()
        self._decisions = decisions_in(request.message["parts"]) if request.is_continuation else []
        self._approvals = approvals_in(request.message["parts"]) if request.is_continuation else []

    async def acquire(self, backend: AsyncBackend) -> Message:
        """Runs the checks, and returns the message that opened the response.

        Raises:
            Rejection: The request decides another user's tool call, or another call has claimed
                the turn.
        """
        request, options, body = self._request, self._options, self._full_body()
        decides, fits = request.continued or request.approvals, request_fits(body, options)
        if decides or not fits:
            await self._authorize(backend)
        if decides:
            await check_decisions(backend, request, options)
        body = body if fits else await fit_request(body, options)
        return await self._open(backend, await self._store(backend, body))

    async def _authorize(self, backend: AsyncBackend) -> None:
        """Checks the user's permission before costly work. Storing the request checks it too."""
        user, room = self._options.user, self._options.room
        try:
            # Cancelling a message that does not exist needs the permission, and changes nothing.
            await backend.send(
                {"type": "cancel", "from": user, "to": {"room": room}, "target": new_id(), "as_user": True}
            )
        except RingpostError as error:
            if error.code != "not_found":
                raise

    async def _store(self, backend: AsyncBackend, body: Part) -> str:
        """Stores the request with the user's permissions, and returns its ID in the room."""
        request, options = self._request, self._options
        id = self._run if request.is_continuation else self._key
        message = {"from": options.user, "to": {"room": options.room}, "id": id, "body": body}
        silent = request.is_continuation or request.is_regeneration
        await backend.send(cast(Message, {**message, "silent": silent, "as_user": True}))
        return id

    def _full_body(self) -> Part:
        message = self._request.message
        if self._request.is_continuation:
            return {"continues": message["id"], "decisions": self._decisions}
        # A regeneration may follow a greeting. The user must not become its author.
        parts = [] if message.get("role") == "assistant" else list(filter(is_user_part, message["parts"]))
        body = {**pick(message, "id"), **self._request.place, "parts": parts, **pick(message, "metadata")}
        extra = omit(message, "id", "parts", "metadata", "role")
        return {**body, "extra": extra} if extra else body

    async def _open(self, backend: AsyncBackend, request_id: str) -> Message:
        request, options = self._request, self._options
        header = {"type": "ringpost-answer", "askedBy": options.user, "request": request_id, "run": self._run}
        opening: Message = {
            "from": options.assistant,
            "to": {"room": options.room},
            "id": self._key,
            "body": [{**header, **request.response_place}],
            "open": True,
            "timeout_s": options.timeout_s,
        }
        attempt = 0
        while (await backend.send(opening)).get("duplicate"):
            other = await self._load(backend, opening["id"])
            parts = [as_dict(part) for part in other["body"]] if isinstance(other.get("body"), list) else []
            other_header = parts[0] if parts else {}
            # The message may be our own, whose receipt was lost.
            if other_header.get("run") == self._run:
                break
            if other_header.get("askedBy", options.user) != options.user:
                raise Rejection(409, "Another member has already decided this.")
            has_error = any(part.get("type") in ("error", "abort") for part in parts)
            has_failed = has_error or other.get("state") in ("cancelled", "timed_out")
            if not has_failed or self._approvals:
                raise Rejection(409, ALREADY_CLAIMED)
            # Retries of a failed response compete for the next ID.
            attempt += 1
            opening["id"] = digest(opening["id"]) if attempt < ATTEMPTS_MAX else self._run
        return opening

    async def _load(self, backend: AsyncBackend, id: str) -> dict[str, Any]:
        room, assistant = self._options.room, self._options.assistant
        try:
            page = await backend.get_room_messages(room, around_from=assistant, around_id=id, limit=1)
        except RingpostError:
            # The turn is taken, so the model must not start even if this read fails.
            return {}
        return dict(page["messages"][0]) if page["messages"] else {}

    @functools.cached_property
    def _key(self) -> str:
        """Two edits or regenerations can have equal bodies, so those are never duplicates."""
        id, parts = self._request.message.get("id"), self._request.message["parts"]
        if self._request.is_continuation:
            return digest(id, self._approvals or len(parts))
        return digest(self._options.user, id, parts) if self._request.is_new else self._run


def digest(*values: object) -> str:
    """Returns 128 bits of a hash, in hex."""
    return hashlib.sha256(encode(values)).hexdigest()[:32]
