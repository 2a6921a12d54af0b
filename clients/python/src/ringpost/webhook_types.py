# Generated from docs/api/webhooks.json by `check --write`. Do not edit.
"""Types for webhook events, callbacks and callback responses."""

from typing import Any, Literal, TypeAlias

from typing_extensions import NotRequired, TypedDict

UnreadEvent = TypedDict(
    "UnreadEvent",
    {
        "type": Literal["unread"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str,
        "epoch": str,
        "offset": int,
        "from": str,
        "message_id": str,
        "body": Any,
        "state": NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]],
        "truncated": NotRequired[Literal[True]],
        "mentions": NotRequired[list[str]],
        "silent": NotRequired[Literal[True]],
        "user": str,
        "count": int,
        "mentioned": bool,
    },
)


MessageEvent = TypedDict(
    "MessageEvent",
    {
        "type": Literal["message"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str,
        "epoch": str,
        "offset": int,
        "from": str,
        "message_id": str,
        "body": Any,
        "state": NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]],
        "truncated": NotRequired[Literal[True]],
        "mentions": NotRequired[list[str]],
        "silent": NotRequired[Literal[True]],
        "version": int,
    },
)


ChangedEvent = TypedDict(
    "ChangedEvent",
    {
        "type": Literal["changed"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str,
        "epoch": str,
        "offset": int,
        "from": str,
        "message_id": str,
        "body": Any,
        "state": NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]],
        "truncated": NotRequired[Literal[True]],
        "mentions": NotRequired[list[str]],
        "silent": NotRequired[Literal[True]],
        "version": int,
    },
)


ReactedEvent = TypedDict(
    "ReactedEvent",
    {
        "type": Literal["reacted"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str,
        "epoch": str,
        "offset": int,
        "from": str,
        "author": str,
        "target": str,
        "name": str | None,
        "on": bool,
        "count": int,
        "version": int,
    },
)


class MemberEvent(TypedDict):
    """A membership started or ended, or its permissions or data changed."""

    type: Literal["member"]
    id: str
    """The event ID. Use it to deduplicate redelivered events."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sent the event."""
    stream: str
    """`room:NAME` or `inbox:USER`."""
    room: str
    user: str
    member: bool
    permissions: NotRequired[Literal["rw", "r"]]
    """The member's permissions. Omitted if the membership has ended."""
    version: int
    """If two events describe the same message or membership, the higher version wins."""


class ReadEvent(TypedDict):
    """A member marked a room as read up to a position."""

    type: Literal["read"]
    id: str
    """The event ID. Use it to deduplicate redelivered events."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sent the event."""
    stream: str
    """`room:NAME` or `inbox:USER`."""
    room: str
    user: str
    epoch: str
    offset: int


RemovedEvent = TypedDict(
    "RemovedEvent",
    {
        "type": Literal["removed"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str | None,
        "from": str | None,
        "version": int,
    },
)


GapEvent = TypedDict(
    "GapEvent",
    {
        "type": Literal["gap"],
        "id": str,
        "ts": int,
        "node": str,
        "stream": str | None,
        "count": int,
        "until": int,
        "from": NotRequired[str],
        "message_id": NotRequired[str],
    },
)


class ConnectedEvent(TypedDict):
    """A session started."""

    type: Literal["connected"]
    id: str
    """The event ID. Use it to deduplicate redelivered events."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sent the event."""
    user: str
    session: str


class DisconnectedEvent(TypedDict):
    """A session ended."""

    type: Literal["disconnected"]
    id: str
    """The event ID. Use it to deduplicate redelivered events."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sent the event."""
    user: str
    session: str


InboxFullEvent = TypedDict(
    "InboxFullEvent",
    {
        "type": Literal["inbox_full"],
        "id": str,
        "ts": int,
        "node": str,
        "user": str,
        "from": str,
        "message_id": str,
    },
)


class NodeDownEvent(TypedDict):
    """A node failed, ending all of its sessions."""

    type: Literal["node_down"]
    id: str
    """The event ID. Use it to deduplicate redelivered events."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The failed node."""
    generation: int
    """Identifies the failed process."""


class ConnectCallback(TypedDict):
    """Asks the backend to identify a client that has no token. Respond with a `ConnectResponse`."""

    action: Literal["connect"]
    headers: dict[str, str]
    """The forwarded headers, with lowercase names."""
    data: NotRequired[Any]
    """Data supplied by a Centrifugo client. Do not trust it."""
    name: NotRequired[str]
    """The name of the client's library or application."""
    version: NotRequired[str]


class ToUser(TypedDict):
    user: str


class ToRoom(TypedDict):
    room: str


Claims: TypeAlias = dict[str, Any]
"""The claims from the user's token or login."""


class AccessResponse(TypedDict):
    """The response to a `join`, `history`, `send` or `presence` callback."""

    allow: bool
    for_ms: NotRequired[int]
    """How long the decision is valid, in milliseconds. If omitted, it is not cached, and a session that it admits stays in the room."""


class CheckResponse(TypedDict):
    """The response to a `check` callback."""

    allow: bool
    body: NotRequired[Any]
    """Replaces the message body, even if the value is `null`."""
    reason: NotRequired[str]
    """Why the message was rejected. The client receives the first 500 characters."""


class ConnectResponse(TypedDict):
    """The response to a `connect` callback."""

    allow: bool
    claims: NotRequired[Claims]
    data: NotRequired[Any]
    """Returned to a Centrifugo client in its connect reply."""


class CallResult(TypedDict):
    result: Any
    """Any JSON value of up to 64 KB."""


class CallError(TypedDict):
    code: str | int
    """The application's error code: an integer, or 1 to 64 ASCII letters, digits, `_`, `-` and `.`."""
    message: NotRequired[str]


Event: TypeAlias = (
    UnreadEvent
    | MessageEvent
    | ChangedEvent
    | ReactedEvent
    | MemberEvent
    | ReadEvent
    | RemovedEvent
    | GapEvent
    | ConnectedEvent
    | DisconnectedEvent
    | InboxFullEvent
    | NodeDownEvent
)


class JoinCallback(TypedDict):
    """Asks whether the user may join the room and read its history. Respond with an `AccessResponse`."""

    action: Literal["join"]
    user: str
    claims: Claims
    room: str
    data: NotRequired[Any]
    """Data supplied by a Centrifugo client. Do not trust it."""


class HistoryCallback(TypedDict):
    """Asks whether the user may read the room's history. Respond with an `AccessResponse`."""

    action: Literal["history"]
    user: str
    claims: Claims
    room: str


class SendCallback(TypedDict):
    """Asks whether the user may send to `room` or to the user `to`. Respond with an `AccessResponse`."""

    action: Literal["send"]
    user: str
    claims: Claims
    room: NotRequired[str]
    to: NotRequired[str]
    """The target user. Omitted if `room` is present."""


class PresenceCallback(TypedDict):
    """Asks whether the user may see the presence of `room` or of the user `to`. Respond with an `AccessResponse`."""

    action: Literal["presence"]
    user: str
    claims: Claims
    room: NotRequired[str]
    to: NotRequired[str]
    """The target user. Omitted if `room` is present."""


class CheckCallback(TypedDict):
    """Asks whether to accept a message, edit or reaction. Respond with a `CheckResponse`."""

    action: Literal["check"]
    user: str
    claims: Claims
    to: ToUser | ToRoom | Literal["everyone"]
    id: str
    """The ID of the message or change. Empty for a transient message without an ID."""
    body: Any
    """The body: any JSON value. For a reaction, the reaction's name."""
    target: NotRequired[str]
    """For an edit or a reaction, the ID of the affected message."""
    author: NotRequired[str]
    """For a reaction, the sender of the affected message."""
    reaction: NotRequired[str]
    """For a reaction, its name."""
    mentions: NotRequired[list[str]]
    silent: NotRequired[Literal[True]]
    qos: NotRequired[Literal[0]]


class CallCallback(TypedDict):
    """A method call from a client. Respond with a `CallResponse`."""

    action: Literal["call"]
    user: str
    claims: Claims
    session: str
    """The calling session. A send that names it with `echo` set to false skips that session."""
    method: str
    body: Any
    """The argument: any JSON value."""


class CallRejection(TypedDict):
    error: str | CallError
    """A string is returned to the client as the message of a `not_allowed` error."""


class Events(TypedDict):
    """The body of a webhook request."""

    events: list[Event]


Callback: TypeAlias = (
    JoinCallback | HistoryCallback | SendCallback | PresenceCallback | CheckCallback | ConnectCallback | CallCallback
)


CallResponse: TypeAlias = CallResult | CallRejection
"""The response to a `call` callback."""


CallbackResponse: TypeAlias = AccessResponse | CheckResponse | ConnectResponse | CallResponse
