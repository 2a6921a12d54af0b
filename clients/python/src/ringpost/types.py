# Generated from api/openapi.json by `check --write`. Do not edit.
"""Request and response types for the HTTP API."""

from typing import Any, Literal, TypeAlias

from typing_extensions import NotRequired, TypedDict


class AcceptedLoss(TypedDict):
    node: str
    ts: int
    """When it was accepted, in milliseconds since the Unix epoch."""
    partitions: int
    """The partitions that may have had a replica there."""


class Alert(TypedDict):
    """A rule of `contrib/prometheus/alerts.yml` whose condition holds on this node."""

    name: str
    severity: Literal["critical", "warning", "info"]
    firing: bool
    """Whether the condition has held for as long as the rule demands. Until then Prometheus calls it pending."""
    active_seconds: int
    summary: str
    description: str


Alerts: TypeAlias = Literal["all", "mentions", "none"]
"""Which unread messages of a room count in the total, and cause the event `unread`."""


class Bootstrap(TypedDict):
    cluster_id: NotRequired[str]
    """Absent until the cluster exists."""


class Closed(TypedDict):
    user: str
    closed: int
    """How many sessions were closed."""


class ClusterBootstrap(TypedDict):
    """What the first bootstrap is waiting for. Absent if it is not waiting."""

    missing_seeds: list[str]
    """The seed addresses that have not responded."""
    missing_members: int
    """How many more nodes `--min-members` requires."""


class ClusterConflict(TypedDict):
    node: str
    address: str
    """Its peer address, or only its IP address if it was the caller."""
    cluster_id: str
    reason: Literal["other_cluster", "diverged", "forced_out"]
    """`diverged`: both sides have continued the same cluster separately. `forced_out`: the cluster has continued without the data directory of that node, or of this one."""


class Compacted(TypedDict):
    nodes: list[str]
    """The ids of the nodes that are done, sorted. A node that is down is not among them."""


Data: TypeAlias = dict[str, Any]
"""A JSON object that the node stores and does not interpret."""


class Error(TypedDict):
    """The fields of an error."""

    code: Literal[
        "bad_request",
        "unsupported",
        "offline",
        "unreachable",
        "unknown",
        "inbox_full",
        "id_reused",
        "too_large",
        "rate_limited",
        "not_allowed",
        "not_found",
        "closed",
    ]
    message: str
    retry: bool
    """The same request may succeed later."""
    retry_after_ms: NotRequired[int]
    """Only if the node is overloaded: it has done nothing, and wants the request again after this time. A response with the status 429 or 503 has the same time as `Retry-After`, in whole seconds."""
    state: NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]]
    """With `closed`: the state of the message. Absent if it is complete."""


class FailedReceipt(TypedDict):
    type: Literal["receipt"]
    id: NotRequired[str]
    """Absent if the message had no valid one."""
    status: Literal["failed"]
    error: Error


class FailedSeed(TypedDict):
    reason: str
    seed: str
    """As it is configured."""


class Fault(TypedDict):
    """The whole request was refused."""

    error: Error


class HistoryTop(TypedDict):
    """The messages have all their changes up to this position, and no later ones."""

    epoch: str
    offset: int


class Inbox(TypedDict):
    """The state of the user's inbox. Absent if nothing is stored for the user."""

    epoch: str
    offset: int
    """The last message that was accepted."""
    acked: int
    """The user has acknowledged everything up to this offset."""
    waiting: int
    """Stored messages that the user has not acknowledged."""


class Member(TypedDict):
    id: str
    generation: int
    state: Literal["alive", "suspect", "down"]
    draining: bool
    url: str
    peer: str
    weight: int
    zone: NotRequired[str]
    """The node's `--zone`. Absent if it has none."""
    share: float
    under_replicated: int
    disk: NotRequired[Literal["ok", "failed"]]
    """`failed` if the disk is full, hung or reports errors. Absent without a data directory."""


class MemberCount(TypedDict):
    room: str
    count: int
    """Number of members after the change."""


class MemberPrefs(TypedDict):
    alerts: Alerts
    data: Data
    room: str
    user: str


class Membership(TypedDict):
    room: str
    user: str
    member: bool


Missing: TypeAlias = list[str]
"""Live members that have not answered within two seconds. For a user or room also those that are down."""


Name: TypeAlias = str
"""A user ID or a room name: 1 to 256 bytes of UTF-8 without control characters."""


class NodeRemoval(TypedDict):
    """A member, and the numbers of partitions that depend on it."""

    member: str
    state: Literal["live", "leaving", "absent", "gone"]
    """`gone`: the node is not a member. With `accept_loss` or `force`, a running node is `absent` while its previous data directory is missing."""
    generation: NotRequired[int]
    """That of the member's last process. Absent if it is gone."""
    copies: int
    """The partitions of which it has a copy."""
    only_copies: int
    """Those of which no other member has an in-sync copy."""
    shared_with_absent: int
    """Those whose other in-sync copies are all on absent members."""


class Partitions(TypedDict):
    total: int
    unavailable: int
    """Partitions without a live owner that is in sync."""
    at_risk: int
    """Partitions without an in-sync replica on a running node. They can lose data if the absent nodes and the missing directories are given up."""
    waiting_for: dict[str, int]
    """For each member, the unavailable partitions that wait for it. A partition may wait for one of several."""
    copying: dict[str, int]
    """For each live member, the partitions that it should hold and in which it is not in sync yet."""


class Position(TypedDict):
    """The fields of a position."""

    epoch: str
    offset: int


class Prefs(TypedDict):
    """A member's own settings for a room."""

    alerts: Alerts
    data: Data


class PrefsPatch(TypedDict):
    alerts: NotRequired[Alerts]
    """Without it the member keeps what it has."""
    data: NotRequired[Data]
    """Each key replaces the old one, and `null` removes it."""


class Reaction(TypedDict):
    """The users who have one reaction."""

    count: int
    """Their number."""
    users: list[str]
    """The first 20 of them. A client's page also has the client's own user, if that is a later one."""


class Receipt(TypedDict):
    type: Literal["receipt"]
    id: str
    status: Literal["accepted", "sent"]
    """`accepted`: stored (qos 1). `sent`: given to at least one session (qos 0)."""
    copies: NotRequired[int]
    """With `accepted`: how many nodes have stored the message."""
    duplicate: NotRequired[Literal[True]]
    """With `accepted`: the message was accepted before, and is not delivered again."""


class Recipient(TypedDict):
    """Has either `user` or `room`."""

    user: NotRequired[str]
    room: NotRequired[str]


class Removed(TypedDict):
    user: NotRequired[str]
    """The user that the call named."""
    room: NotRequired[str]
    """The room that the call named."""
    removed: int
    """How many messages were removed."""


Rights: TypeAlias = Literal["rw", "r"]
"""A member with `r` may not send."""


class RoomData(TypedDict):
    room: str
    data: Data


class RoomMembersMember(TypedDict):
    user: str
    rights: Rights
    read: Position
    data: Data


class RoomMembers(TypedDict):
    """The fields of a page of the members of a room."""

    room: str
    count: int
    """Number of members on all pages."""
    members: list[RoomMembersMember]
    """The members of this page."""
    next: NotRequired[str]
    """The `after` of the next page. Absent on the last page."""


class Sample(TypedDict):
    """Counts cover the `span_ms` before `at`. The other values are those at `at`."""

    received: int
    """Messages from clients and backends."""
    delivered: int
    """Messages queued for sessions."""
    forwarded: int
    """Messages queued for other nodes."""
    cpu_ms: int
    """0 outside of Linux."""
    latency: dict[str, int]
    """Receipts by the index of their bucket. Unlike percentiles, buckets of several nodes can be added."""
    refusals: dict[str, int]
    """By error code."""
    at: int
    """Milliseconds since the Unix epoch, a multiple of 5000."""
    span_ms: int
    """The time that the counts cover: more than one step if the node stood still."""
    sessions: int
    members_alive: int
    stored_bytes: int
    limit_bytes: int
    """The budget for `stored_bytes`."""
    resident_bytes: int
    """0 outside of Linux."""
    webhook_lag_ms: int
    archive_lag_ms: int


class Session(TypedDict):
    address: NotRequired[str]
    """The IP address and port of the client. This and the following need `details`, and an answer of its node."""
    user_agent: NotRequired[str]
    protocol: NotRequired[str]
    rooms: NotRequired[list[str]]
    """Up to 100 of its rooms."""
    room_count: NotRequired[int]
    queued_bytes: NotRequired[int]
    """Replies and stored messages that wait to be written to it."""
    node: str
    """The node that it is connected to."""
    session: str
    """Its id, as in its `welcome`."""
    since: int
    """When it connected, in milliseconds since the Unix epoch; 0 if that is not known."""


class StatsNodes(TypedDict):
    """One node's part of `GET /v1/stats`."""

    version: str
    latency_bounds: list[float]
    """Upper bounds of the buckets, in seconds. One more bucket has no bound."""
    samples: list[Sample]
    """One for every 5 s, the oldest first."""
    alerts: list[Alert]


class Stats(TypedDict):
    now: int
    """The time of the node that answers, in milliseconds since the Unix epoch."""
    nodes: dict[str, StatsNodes]
    """By node id."""
    missing: list[str]
    """Live members that did not answer."""


StoredMessage = TypedDict(
    "StoredMessage",
    {
        "epoch": str,
        "offset": int,
        "type": Literal["message"],
        "stream": str,
        "id": str,
        "from": str,
        "to": Recipient,
        "body": Any,
        "tags": NotRequired[dict[str, str]],
        "state": NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]],
        "truncated": NotRequired[bool],
        "mentions": NotRequired[list[str]],
        "silent": NotRequired[bool],
        "reactions": NotRequired[dict[str, Reaction]],
        "ts": int,
    },
)


class UserRoom(TypedDict):
    room: str
    rights: Rights
    unread: int
    """Number of others' messages after `read`, also those that are no longer stored. One that grows counts from its end."""
    mentions: int
    """Number of those that mention the user."""
    read: Position
    top: Position
    """The position for which the other fields are true."""
    data: Data
    prefs: Prefs
    added_ts: int
    """When the user became a member, in milliseconds since the Unix epoch."""
    last: NotRequired[StoredMessage]
    """The last message that is not silent, with a body of at most 512 bytes. Absent if the member may see none."""


class UserRooms(TypedDict):
    """The fields of a page of the rooms of a user."""

    unread: int
    """Number of unread messages in the rooms of all pages, as far as the `alerts` of each room count them."""
    rooms: list[UserRoom]
    """Rooms without `last` come last."""
    next: NotRequired[str]
    """The `after` of the next page. Absent on the last page."""
    unavailable: NotRequired[list[str]]
    """Rooms that wait for absent nodes, or whose owners did not answer within 5 s. They are on no page, and do not count in `unread`. Absent if there are none."""


class ToUser(TypedDict):
    user: Name


class ToUsers(TypedDict):
    """Short for a list of single messages, one for each user, with a receipt for each. Each user sees only itself in `to`. A request has at most 1,000 messages, counted in this way."""

    users: list[str]


class ToRoom(TypedDict):
    room: Name


MessageToUsers = TypedDict(
    "MessageToUsers",
    {
        "from": Name,
        "to": ToUsers,
        "id": NotRequired[str],
        "body": NotRequired[Any],
        "qos": NotRequired[Literal[0, 1]],
        "notify": NotRequired[bool],
        "type": NotRequired[Literal["send", "edit", "delete", "append", "cancel", "react"]],
        "echo": NotRequired[bool],
        "open": NotRequired[bool],
        "timeout_s": NotRequired[int],
        "target": NotRequired[str],
        "parts": NotRequired[list[dict[str, Any]]],
        "text": NotRequired[str],
        "done": NotRequired[bool],
        "author": NotRequired[Name],
        "mentions": NotRequired[list[Name]],
        "silent": NotRequired[bool],
        "name": NotRequired[str],
        "on": NotRequired[bool],
    },
)


SendResponse: TypeAlias = Receipt | list[Receipt | FailedReceipt]


SendResponse1: TypeAlias = FailedReceipt | Fault


class GetUserParametersQuery(TypedDict):
    details: NotRequired[bool]


class GetUserRoomsParametersQuery(TypedDict):
    after: NotRequired[str]
    limit: NotRequired[int]


class GetMessagesParametersQuery(TypedDict):
    before: NotRequired[str]
    since: NotRequired[str]
    around_from: NotRequired[Name]
    around_id: NotRequired[str]
    limit: NotRequired[int]


class ListRoomsParametersQuery(TypedDict):
    prefix: NotRequired[str]
    limit: NotRequired[int]


class ListRoomsResponseRoom(TypedDict):
    """A room, as its owner knows it."""

    owner: str
    members: int
    stored: int
    """Messages in memory."""
    per_minute: int
    """Number of stored messages from the last minute."""
    last_at: NotRequired[int]
    """Time of the last one, in milliseconds since the Unix epoch."""
    room: str
    users: int
    """Users who have joined."""


class ListRoomsResponse(TypedDict):
    rooms: list[ListRoomsResponseRoom]
    total: int
    """The number of all rooms with this prefix."""
    missing: Missing


class GetRoomParametersQuery(TypedDict):
    after: NotRequired[Name]
    limit: NotRequired[int]
    details: NotRequired[bool]


class GetMembersParametersQuery(TypedDict):
    after: NotRequired[Name]
    limit: NotRequired[int]


class GetRoomMessagesParametersQuery(TypedDict):
    before: NotRequired[str]
    since: NotRequired[str]
    around_from: NotRequired[Name]
    around_id: NotRequired[str]
    limit: NotRequired[int]


class BackupParametersQuery(TypedDict):
    after: NotRequired[str]


class RemoveNodeParametersQuery(TypedDict):
    dry_run: NotRequired[bool]
    accept_loss: NotRequired[bool]
    force: NotRequired[bool]


class TailParametersQuery(TypedDict):
    user: NotRequired[Name]
    room: NotRequired[Name]
    bodies: NotRequired[bool]


class GetStatsParametersQuery(TypedDict):
    since: NotRequired[int]


class GetConfigResponse(TypedDict):
    missing: Missing
    node: str
    others: dict[str, dict[str, Any]]
    """For each other node the settings that differ."""
    settings: dict[str, Any]
    """By their keys in a file, and `log_filter`."""


class SetLogFilterParametersQuery(TypedDict):
    node: NotRequired[str]


class SetLogFilterRequest(TypedDict):
    filter: str
    """As in `RUST_LOG`, but each module needs a level. An empty one brings back that of the start."""


class SetLogFilterResponse(TypedDict):
    missing: Missing
    nodes: dict[str, str]


Activity = TypedDict(
    "Activity",
    {
        "at": int,
        "node": str,
        "event": Literal[
            "accepted", "sent", "refused", "delivered", "dropped", "acknowledged", "connected", "closed", "gap"
        ],
        "user": NotRequired[str],
        "session": NotRequired[str],
        "from": NotRequired[str],
        "to": NotRequired[Recipient],
        "id": NotRequired[str],
        "position": NotRequired[str],
        "code": NotRequired[str],
        "close_code": NotRequired[int],
        "detail": NotRequired[str],
        "count": NotRequired[int],
        "body": NotRequired[str],
    },
)


class Cluster(TypedDict):
    node: str
    """The node that answers."""
    cluster_id: NotRequired[str]
    """The cluster ID, as 16 hex digits. Absent until this node belongs to a cluster."""
    bootstrap: NotRequired[ClusterBootstrap]
    """What the first bootstrap is waiting for. Absent if it is not waiting."""
    digest: str
    """A fingerprint of the ring. Nodes with equal digests agree about every user."""
    sessions: int
    guests: int
    """Sessions on other nodes of users that this node owns."""
    coordinator: NotRequired[str]
    """The node that coordinates the partition map. Absent while this node knows of none."""
    voters: list[str]
    """The nodes of which a majority must agree to each change of the partition map. Empty until this node has a map."""
    majority: bool
    """Whether this node has a majority of the voters. Without one it stores nothing."""
    absent: list[str]
    """The members of the partition map that are not live, and removed ones that a partition still needs."""
    missing_directories: NotRequired[list[str]]
    """Running nodes whose previous data directory the cluster is waiting for. Absent if there is none."""
    conflicts: NotRequired[list[ClusterConflict]]
    """Peers that were rejected in the last 30 s. Absent if there is none."""
    forced_out: NotRequired[bool]
    """`true` if the cluster has continued without this node's data directory. Absent otherwise."""
    accepted_losses: NotRequired[list[AcceptedLoss]]
    """The last 64 losses that operators accepted, oldest first. Absent if there is none."""
    partitions: Partitions
    members: list[Member]
    failed_seeds: NotRequired[list[FailedSeed]]
    """Seeds that do not answer this node. Absent if there is none."""
    warnings: NotRequired[list[str]]
    """What an operator should correct, such as uneven zones, in sentences for people. Absent if there is nothing."""


class History(TypedDict):
    """A page of stored messages. `epoch` and `offset` are the position up to which it reads: the `since` of the next page."""

    epoch: str
    offset: int
    recovered: NotRequired[bool]
    """Present with `since`. False if messages behind the position are gone."""
    messages: list[StoredMessage]
    """The oldest first."""
    more: bool
    """There are older messages, or with `since` later ones."""
    newer: NotRequired[bool]
    """Later messages follow a page around a message."""
    top: HistoryTop
    """The messages have all their changes up to this position, and no later ones."""


class MemberOptions(TypedDict):
    rights: NotRequired[Rights]
    """Without it a member keeps its rights, and a new one gets rw."""
    history: NotRequired[bool]
    """false hides the messages from before the membership. Without it a member keeps what it has, and a new one sees them."""
    data: NotRequired[Data]
    """For all members, such as a name: up to 1 KiB. It replaces the old data as a whole. Without it a member keeps what it has."""


class MemberUpdate(TypedDict):
    add: NotRequired[list[Name]]
    """Users to add. `rights`, `history` and `data` apply to all of them."""
    remove: NotRequired[list[Name]]
    """Users to remove. None may be in `add`."""
    rights: NotRequired[Rights]
    """Without it a member keeps its rights, and a new one gets rw."""
    history: NotRequired[bool]
    """false hides the messages from before the membership. Without it a member keeps what it has, and a new one sees them."""
    data: NotRequired[Data]
    """For all members, such as a name: up to 1 KiB. It replaces the old data as a whole. Without it a member keeps what it has."""


class Room(TypedDict):
    room: str
    count: int
    """The number of users in the room."""
    users: list[str]
    """Some of them, sorted by their bytes."""
    next: NotRequired[str]
    """Present if there are more users: the `after` of the next page."""
    owner: NotRequired[str]
    members: NotRequired[int]
    stored: NotRequired[int]
    """Messages in memory."""
    per_minute: NotRequired[int]
    """Number of stored messages from the last minute."""
    last_at: NotRequired[int]
    """Time of the last one, in milliseconds since the Unix epoch."""
    recent: NotRequired[list[Activity]]
    """With `details`: the last 25 closes, 25 refusals with `offline` and 25 other refusals, the oldest first."""
    missing: NotRequired[Missing]


Target: TypeAlias = ToUser | ToRoom | Literal["everyone"]


class User(TypedDict):
    user: str
    online: bool
    sessions: list[Session]
    owner: NotRequired[str]
    """The node that owns the user, as this node computes it. Absent if the ring is empty."""
    successors: list[str]
    """The nodes that take over if the owner fails, the next one first."""
    inbox: NotRequired[Inbox]
    conversations: NotRequired[UserRooms]
    recent: NotRequired[list[Activity]]
    """With `details`: the last 25 closes, 25 refusals with `offline` and 25 other refusals, the oldest first."""
    missing: NotRequired[Missing]


Message = TypedDict(
    "Message",
    {
        "from": Name,
        "to": Target,
        "id": NotRequired[str],
        "body": NotRequired[Any],
        "qos": NotRequired[Literal[0, 1]],
        "notify": NotRequired[bool],
        "type": NotRequired[Literal["send", "edit", "delete", "append", "cancel", "react"]],
        "echo": NotRequired[bool],
        "open": NotRequired[bool],
        "timeout_s": NotRequired[int],
        "target": NotRequired[str],
        "parts": NotRequired[list[dict[str, Any]]],
        "text": NotRequired[str],
        "done": NotRequired[bool],
        "author": NotRequired[Name],
        "mentions": NotRequired[list[Name]],
        "silent": NotRequired[bool],
        "name": NotRequired[str],
        "on": NotRequired[bool],
    },
)


SendRequest: TypeAlias = Message | list[Message]
