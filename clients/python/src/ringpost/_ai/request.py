"""Interprets the AI SDK's request body. Nothing in it is trusted."""

import re
from dataclasses import dataclass
from typing import Any, TypeAlias

from .._http import encode
from .chunks import Part, pick

# The transport recognizes this text, and shows the other request's response instead.
ALREADY_CLAIMED = "This request has already been answered."
# The transport recognizes this text, and warns about the likely mistake in the setup.
NOT_ALLOWED = "You may not write this in this chat."
NOT_THE_ASKER = "Only the user who sent the prompt may decide this."
OUTCOMES = ("output-available", "output-error", "output-denied")
ID_LENGTH_MAX = 1024

# The ID of a tool call, and that of its approval.
Approval: TypeAlias = tuple[str | None, str | None]


class Rejection(Exception):
    """Raised by `relay` before anything is streamed. Respond with `message` as plain text.

    Attributes:
        status: The HTTP status: 400 (malformed), 403 (not allowed), 409 (a duplicate), 413 (too
            large), 429 (over a quota) or 503 (the checks could not be completed).
        message: A text for the user, which becomes the `error` of `useChat`.
    """

    def __init__(self, status: int, message: str) -> None:
        super().__init__(status, message)
        self.status = status
        self.message = message

    def __str__(self) -> str:
        return self.message


@dataclass(frozen=True)
class Request:
    # The last message: a prompt, or a response that is to be continued.
    message: dict[str, Any]
    # Its `parent` and `base` in the room, as far as the body tells them.
    place: dict[str, str | None]
    is_continuation: bool
    # Whether the message is being sent for the first time.
    is_new: bool
    # Whether it asks for a response without a new prompt.
    is_regeneration: bool
    # The fields of the response's header that place it in the chat.
    response_place: dict[str, str | None]
    # The IDs of the responses that the route may continue.
    continued: set[str]
    # The approvals and denials that it may act on.
    approvals: set[Approval]


def parse(body: object) -> Request:
    """Accepts the standard body, and those that the AI SDK's guides use to send less.

    These are `{"message": …}`, the last few `messages`, and a regeneration with only `messageId`.
    The transport supplies what they do not tell in the field `ringpost`.
    """
    fields = as_dict(body)
    hint = as_dict(fields.get("ringpost"))
    action = fields if fields.get("ringpost") is None else hint
    trigger, message_id = action.get("trigger"), action.get("messageId")
    has_history = isinstance(fields.get("messages"), list)
    messages = [as_dict(item) for item in (fields["messages"] if has_history else [fields.get("message")])]
    is_regeneration = trigger == "regenerate-message"
    # The AI SDK can continue a response that is not the last message.
    named = [index for index, message in enumerate(messages) if message.get("id") == message_id]
    if message_id and named and not is_regeneration:
        del messages[named[-1] + 1 :]
    if not messages or (is_regeneration and not has_history and "message" not in fields):
        after: dict[str, str | None] = {}
        if is_id(hint.get("last")):
            after = {"parent": hint["last"]}
        elif is_regeneration:
            after = {"regenerates": message_id if is_id(message_id) else None}
        continued, approvals = decided_in(fields, {})
        return Request(
            message={"role": "assistant", "parts": [], **({"id": after["parent"]} if "parent" in after else {})},
            place=links(hint, "base"),
            is_continuation=False,
            is_new=False,
            is_regeneration=True,
            response_place={**after, **links(hint, "base")},
            continued=continued,
            approvals=approvals,
        )
    message = messages.pop()
    if not (is_id(message.get("id")) and isinstance(message.get("parts"), list) and is_json(message)):
        raise Rejection(400, "The request does not end in an AI SDK message.")
    place: dict[str, str | None] = {}
    if hint.get("last") == message["id"]:
        place = links(hint, "parent", "base")
    elif messages:
        # Saved messages may lack a usable ID. The AI SDK saves responses with an empty one by default.
        place = {"parent": messages[-1]["id"]} if is_id(messages[-1].get("id")) else {}
    elif has_history:
        place = {"parent": None}
    is_continuation = message.get("role") == "assistant" and not is_regeneration
    after = {"parent": message["id"], **pick(place, "base")}
    continued, approvals = decided_in(fields, message)
    return Request(
        message=message,
        place=place,
        response_place={"continues": message["id"]} if is_continuation else after,
        is_continuation=is_continuation,
        is_new=trigger == "submit-message" and not message_id,
        is_regeneration=is_regeneration,
        continued=continued,
        approvals=approvals,
    )


def links(hint: dict[str, Any], *names: str) -> dict[str, str | None]:
    """Returns the fields that name a message, or are `None` for the beginning of the chat."""
    return {name: id for name, id in pick(hint, *names).items() if id is None or is_id(id)}


def decided_in(fields: dict[str, Any], named: dict[str, Any]) -> tuple[set[str], set[Approval]]:
    """Returns what a body asks the route to continue and approve.

    The route may read any of its messages, and not only `named`, which `trigger` and `messageId`
    select. Unlike the AI SDK, pydantic-ai also runs an approved call that a later prompt follows.
    """
    messages = [as_dict(message) for message in as_list(fields.get("messages"))]
    end = max((index + 1 for index, message in enumerate(messages) if message.get("role") == "user"), default=0)
    last = [*messages[end:], as_dict(fields.get("message")), named]
    current = [message for message in last if message.get("role") != "user"]
    approvals = set()
    for group, is_current in ((messages[:end], False), (current, True)):
        for part in (as_dict(part) for message in group for part in as_list(message.get("parts"))):
            approval = as_dict(part.get("approval"))
            is_settled = approval.get("approved") is False or part.get("state") in OUTCOMES
            if approval.get("approved") is not None and (is_current or not is_settled):
                approvals.add((as_text(part.get("toolCallId")), as_text(approval.get("id"))))
    return {message["id"] for message in current if is_id(message.get("id"))}, approvals


def decisions_in(parts: list[object]) -> list[Part]:
    """Returns the pending approvals in a response, and the tool outputs in its last step."""
    decisions: list[Part] = []
    for part in parts:
        match part:
            case {"type": "step-start"}:
                decisions = [decision for decision in decisions if "approval" in decision]
            case {"toolCallId": str(), "state": "approval-responded"}:
                call = as_dict(part)
                approval = pick(as_dict(call.get("approval")), "id", "approved", "reason")
                decisions.append({**pick(call, "toolCallId", "state"), "approval": approval})
            case {"toolCallId": str(), "state": "output-available" | "output-error"}:
                decisions.append(pick(as_dict(part), "toolCallId", "state", "output", "errorText"))
    return decisions


def is_user_part(part: object) -> bool:
    """Returns whether a part may be stored in a user's message."""
    match part:
        case {"type": "text", "text": str()}:
            return True
        case {"type": "file", "mediaType": str(), "url": str(url)}:
            return isinstance(as_dict(part).get("filename", ""), str) and is_file_url(url)
        case {"type": str(kind)}:
            return kind.startswith("data-")
    return False


def is_file_url(url: str) -> bool:
    """Other pages turn these into links, so schemes such as `javascript:` must not pass."""
    # Browsers ignore leading control characters, and tabs and line breaks anywhere.
    scheme = re.match(r"[\x00- ]*([a-zA-Z][a-zA-Z0-9+.-]*):", re.sub(r"[\t\r\n]", "", url))
    return not scheme or scheme[1].lower() in ("http", "https", "data")


def as_dict(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def as_text(value: object) -> str | None:
    return value if isinstance(value, str) else None


def is_id(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= ID_LENGTH_MAX


def is_json(value: object) -> bool:
    """Python's parser also accepts `NaN` and `Infinity`, which cannot be sent on."""
    try:
        encode(value)
    except (ValueError, RecursionError):
        return False
    return True


def approvals_in(parts: list[Any]) -> list[object]:
    """Returns the IDs of the approvals that have not been acted on.

    They are the same on all devices, whichever of them a user has decided there.
    """
    calls = [part for part in map(as_dict, parts) if part.get("state") in ("approval-requested", "approval-responded")]
    return [as_dict(call.get("approval")).get("id") for call in calls]
