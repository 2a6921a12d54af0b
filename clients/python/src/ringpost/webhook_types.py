# Generated from api/webhooks.json by `check --write`. Do not edit.
"""The types of events, questions and answers."""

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
    """A membership has begun, has other rights or data, or has ended."""

    type: Literal["member"]
    id: str
    """The same in each repeat of the event."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sends the event."""
    stream: str
    """`room:NAME` or `inbox:USER`."""
    room: str
    user: str
    member: bool
    rights: NotRequired[Literal["rw", "r"]]
    """Absent if the membership has ended."""
    version: int
    """Of two events about one thing, the one with the higher version counts."""


class ReadEvent(TypedDict):
    """A member has read up to a position."""

    type: Literal["read"]
    id: str
    """The same in each repeat of the event."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sends the event."""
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
    """A session was welcomed."""

    type: Literal["connected"]
    id: str
    """The same in each repeat of the event."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sends the event."""
    user: str
    session: str


class DisconnectedEvent(TypedDict):
    """A session has ended."""

    type: Literal["disconnected"]
    id: str
    """The same in each repeat of the event."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The node that sends the event."""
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
    """A node has died, so its sessions have ended."""

    type: Literal["node_down"]
    id: str
    """The same in each repeat of the event."""
    ts: int
    """Milliseconds since the Unix epoch."""
    node: str
    """The dead node."""
    generation: int
    """Names the process that has died."""


class ConnectQuestion(TypedDict):
    """Who is this client without a token? Takes a `ConnectAnswer`."""

    action: Literal["connect"]
    headers: dict[str, str]
    """Names are in lower case."""
    data: NotRequired[Any]
    """What a client of Centrifugo's protocol has sent along. Do not trust it."""
    name: NotRequired[str]
    """The name of the client's library or application."""
    version: NotRequired[str]


class ToUser(TypedDict):
    user: str


class ToRoom(TypedDict):
    room: str


Claims: TypeAlias = dict[str, Any]
"""The claims of a user's token or login."""


class AccessAnswer(TypedDict):
    """The answer to `join`, `history`, `send` and `presence`."""

    allow: bool
    for_ms: NotRequired[int]
    """How long the answer holds. Without it the node asks each time, and a session stays in its room."""


class CheckAnswer(TypedDict):
    """The answer to `check`."""

    allow: bool
    body: NotRequired[Any]
    """Replaces the body, also if it is `null`."""
    reason: NotRequired[str]
    """For a refusal. The client gets the first 500 characters."""


class ConnectAnswer(TypedDict):
    """The answer to `connect`."""

    allow: bool
    claims: NotRequired[Claims]
    data: NotRequired[Any]
    """For the connect reply of Centrifugo's protocol."""


class CallResult(TypedDict):
    result: Any
    """Any JSON value of up to 64 KB."""


class CallRefusal(TypedDict):
    error: str
    """The client gets it as the message of `not_allowed`."""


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


class JoinQuestion(TypedDict):
    """May the user join the room and read its history? Takes an `AccessAnswer`."""

    action: Literal["join"]
    user: str
    claims: Claims
    room: str
    data: NotRequired[Any]
    """What a client of Centrifugo's protocol has sent along. Do not trust it."""


class HistoryQuestion(TypedDict):
    """May the user read the history of the room? Takes an `AccessAnswer`."""

    action: Literal["history"]
    user: str
    claims: Claims
    room: str


class SendQuestion(TypedDict):
    """May the user send to the room, or to the user `to`? Takes an `AccessAnswer`."""

    action: Literal["send"]
    user: str
    claims: Claims
    room: NotRequired[str]
    to: NotRequired[str]
    """A user. Absent if there is `room`."""


class PresenceQuestion(TypedDict):
    """May the user see who is in the room, or whether `to` is online? Takes an `AccessAnswer`."""

    action: Literal["presence"]
    user: str
    claims: Claims
    room: NotRequired[str]
    to: NotRequired[str]
    """A user. Absent if there is `room`."""


class CheckQuestion(TypedDict):
    """May this message, edit or reaction be sent? Takes a `CheckAnswer`."""

    action: Literal["check"]
    user: str
    claims: Claims
    to: ToUser | ToRoom | Literal["everyone"]
    id: str
    """Empty if a message with qos 0 has none."""
    body: Any
    """Any JSON value. For a reaction, its name."""
    target: NotRequired[str]
    """For an edit or a reaction: the id of its message."""
    author: NotRequired[str]
    """For a reaction: the sender of its message."""
    reaction: NotRequired[str]
    """The name of a reaction."""
    mentions: NotRequired[list[str]]
    silent: NotRequired[Literal[True]]
    qos: NotRequired[Literal[0]]


class CallQuestion(TypedDict):
    """A client calls a method. Takes a `CallAnswer`."""

    action: Literal["call"]
    user: str
    claims: Claims
    method: str
    body: Any
    """The argument: any JSON value."""


CallAnswer: TypeAlias = CallResult | CallRefusal
"""The answer to `call`."""


class Events(TypedDict):
    """The body of a webhook."""

    events: list[Event]


Question: TypeAlias = (
    JoinQuestion | HistoryQuestion | SendQuestion | PresenceQuestion | CheckQuestion | ConnectQuestion | CallQuestion
)


Answer: TypeAlias = AccessAnswer | CheckAnswer | ConnectAnswer | CallAnswer
