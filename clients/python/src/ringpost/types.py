# Generated from docs/api/openapi.json by `check --write`. Do not edit.
"""Request and response types for the HTTP API."""

from typing import Any, Literal, TypeAlias

from typing_extensions import NotRequired, TypedDict


class AcceptedLoss(TypedDict):
    """A record of an operator abandoning a node's data."""

    node: str
    """The node whose data was abandoned."""
    ts: int
    """When the loss was accepted, in milliseconds since the Unix epoch."""
    partitions: int
    """The number of partitions that may have had a replica on the node."""


class Alert(TypedDict):
    """A pending or firing alert on this node, as defined in `deploy/prometheus/alerts.yml`."""

    name: str
    severity: Literal["critical", "warning", "info"]
    firing: bool
    """Whether the condition has held for the rule's required duration. Until then, the alert is pending."""
    active_seconds: int
    summary: str
    description: str


Alerts: TypeAlias = Literal["all", "mentions", "none"]
"""Which of a room's unread messages count toward the total and trigger the `unread` event."""


class ArchiveLoss(TypedDict):
    """The result of accepting the archive's loss."""

    tables: int
    """The number of missing tables that were created."""
    partitions: int
    """The number of partitions that the database was behind on."""
    room_count: int
    """The number of passive conversations that the database lacked, in whole or in part."""
    rooms: list[str]
    """The names of up to 200 of them. Nodes know only those that a request has asked for."""


class Bootstrap(TypedDict):
    """The status of a bootstrap."""

    cluster_id: NotRequired[str]
    """The cluster ID. Absent until the cluster exists and, with `from_archive`, owns the archive."""


class Closed(TypedDict):
    """The result of disconnecting a user."""

    user: str
    """The user ID."""
    closed: int
    """The number of sessions that were closed."""


class ClusterBootstrap(TypedDict):
    """What the cluster's first bootstrap is waiting for. Absent if it is not waiting."""

    missing_seeds: list[str]
    """The seed addresses that have not responded."""
    missing_members: int
    """How many more nodes `--min-members` requires."""


class ClusterArchiveOwner(TypedDict):
    """The cluster that the database belongs to. Absent unless `state` is `other_cluster`."""

    name: str
    """The cluster's name."""
    cluster_id: NotRequired[str]
    """The cluster's ID. Absent if its name differs from this cluster's, which rules out a takeover."""
    partitions: NotRequired[int]
    """The cluster's `--partitions`. Absent unless that is what rules out a takeover."""
    durable: bool
    """Whether the cluster has data directories. If not, it loses the archive a few seconds after it has stopped."""


class ClusterArchive(TypedDict):
    """The state of the archive. Absent if this node has none."""

    database: Literal["postgresql", "sqlite"]
    """The kind of database."""
    state: Literal["ok", "starting", "unavailable", "behind", "other_cluster"]
    """`ok` if this node can read and write. `starting` until it has first tried. `unavailable` if the last attempt failed. `behind` if the database has lost writes. `other_cluster` if it belongs to another cluster."""
    owner: NotRequired[ClusterArchiveOwner]
    """The cluster that the database belongs to. Absent unless `state` is `other_cluster`."""
    partitions_behind: int
    """The number of partitions in the cluster whose writes the database has lost. Their passive conversations and archived history are unavailable."""
    awaiting_import: list[str]
    """The names of up to 200 conversations that are unreachable until their import is complete."""


class ClusterConflict(TypedDict):
    """A peer that was rejected because its cluster identity conflicts with this node's."""

    node: str
    """The peer's node ID."""
    address: str
    """The peer's address, or only its IP address if the peer opened the connection."""
    cluster_id: str
    """The peer's cluster ID."""
    reason: Literal["other_cluster", "diverged", "forced_out"]
    """Why the peer was rejected. `other_cluster`: it belongs to a different cluster. `diverged`: the two sides continued the same cluster independently. `forced_out`: the cluster has continued without the peer's data directory, or without this node's."""


class Compacted(TypedDict):
    """The result of a compaction."""

    nodes: list[str]
    """The sorted IDs of the nodes that finished compacting. Nodes that are down are not included."""


Data: TypeAlias = dict[str, Any]
"""A JSON object that the node stores without interpreting it."""


class Error(TypedDict):
    """The details of an error."""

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
    """Whether the same request may succeed later."""
    retry_after_ms: NotRequired[int]
    """How long to wait before retrying, in milliseconds. Present only if the node is overloaded, in which case the request had no effect. A 429 or 503 response also has this delay in its `Retry-After` header, in whole seconds."""
    state: NotRequired[Literal["open", "cancelled", "edited", "deleted", "timed_out"]]
    """For the code `closed`, the state of the message. Omitted if the message is complete."""


class FailedReceipt(TypedDict):
    """The receipt for a message that failed."""

    type: Literal["receipt"]
    id: NotRequired[str]
    """The message ID. Absent if the message had no valid ID."""
    status: Literal["failed"]
    error: Error
    """The reason the message failed."""


class FailedSeed(TypedDict):
    """A seed that this node cannot reach."""

    reason: str
    """A description of the failure."""
    seed: str
    """The seed address, as configured."""


class Fault(TypedDict):
    """The response body when an entire request fails."""

    error: Error
    """The reason the request failed."""


class HistoryTop(TypedDict):
    """The messages include all changes up to this position, and none after it."""

    epoch: str
    offset: int


class Inbox(TypedDict):
    """The state of a user's inbox."""

    epoch: str
    """The epoch of the inbox's current position."""
    offset: int
    """The offset of the last accepted message."""
    acked: int
    """The offset up to which the user has acknowledged all messages."""
    waiting: int
    """The number of stored messages that the user has not acknowledged."""


class Member(TypedDict):
    """A node in the cluster."""

    id: str
    """The node ID."""
    generation: int
    """Identifies the node's current process. Increases on every restart."""
    state: Literal["alive", "suspect", "down"]
    """The node's state, according to the failure detector."""
    draining: bool
    """Whether the node is shutting down gracefully."""
    url: str
    """The URL at which clients reach the node."""
    peer: str
    """The address at which other nodes reach the node."""
    weight: int
    """The node's weight on the ring, relative to other nodes."""
    zone: NotRequired[str]
    """The node's `--zone`. Absent if it has none."""
    share: float
    """The fraction of all users that the node should own, from 0 to 1."""
    under_replicated: int
    """The number of under-replicated streams that the node last reported."""
    disk: NotRequired[Literal["ok", "failed"]]
    """`failed` if the disk is full, hung or returning errors. Absent if the node has no data directory."""


class MemberCount(TypedDict):
    """The result of a bulk membership update."""

    room: str
    """The room name."""
    count: int
    """The number of members after the update."""


class MemberPrefs(TypedDict):
    """A member's private settings for a room."""

    alerts: Alerts
    data: Data
    room: str
    """The room name."""
    user: str
    """The user ID."""


class Membership(TypedDict):
    """The result of adding or removing a member."""

    room: str
    """The room name."""
    user: str
    """The user ID."""
    member: bool
    """Whether the user is now a member."""


Missing: TypeAlias = list[str]
"""The IDs of live nodes that did not respond within two seconds. For a user or room, this also includes nodes that are down."""


Name: TypeAlias = str
"""A user ID or a room name: 1 to 256 bytes of UTF-8 without control characters."""


class NodeRemoval(TypedDict):
    """The progress of a node removal, and how many partitions depend on the node."""

    member: str
    """The node ID."""
    state: Literal["live", "leaving", "absent", "gone"]
    """The node's state. `gone` means that it is not a member. With `accept_loss` or `force`, a running node is reported as `absent` while its previous data directory is missing."""
    generation: NotRequired[int]
    """The generation of the member's most recent process. Absent if the state is `gone`."""
    replicas: int
    """The number of partitions that have a replica on this member."""
    only_replicas: int
    """The number of those partitions that have no in-sync replica on any other member."""
    shared_with_absent: int
    """The number of those partitions whose other in-sync replicas are all on absent members."""


class Partitions(TypedDict):
    """Partition counts that summarize the cluster's health."""

    total: int
    """The total number of partitions."""
    unavailable: int
    """The number of partitions without a live, in-sync owner."""
    at_risk: int
    """The number of partitions with no in-sync replica on a running node. These can lose data if the absent nodes and missing directories are abandoned."""
    waiting_for: dict[str, int]
    """The number of unavailable partitions that are waiting for each member. A partition may be waiting for any one of several members."""
    copying: dict[str, int]
    """For each live member, the number of partitions that it should hold but has not finished syncing."""


Permissions: TypeAlias = Literal["rw", "r"]
"""A member's permissions: `rw` to read and send, or `r` for read-only access."""


class Position(TypedDict):
    """A position in a stream."""

    epoch: str
    offset: int


class Prefs(TypedDict):
    """A member's private preferences for a room."""

    alerts: Alerts
    data: Data


class PrefsPatch(TypedDict):
    """An update to a member's preferences."""

    alerts: NotRequired[Alerts]
    """Which unread messages count toward the user's total and trigger `unread` events. Unchanged if omitted."""
    data: NotRequired[Data]
    """Private data for the member, limited to 1 KiB in total. Each key replaces the existing value, and `null` removes the key."""


class Reaction(TypedDict):
    """The users who reacted to a message with the same reaction."""

    count: int
    """The total number of users."""
    users: list[str]
    """The first 20 users. In a page fetched by a client, this also includes the client's own user if they reacted later."""


class Receipt(TypedDict):
    """The receipt for a message that was sent successfully."""

    type: Literal["receipt"]
    id: str
    """The message ID."""
    status: Literal["accepted", "sent"]
    """`accepted` if the message was stored (`qos` 1), or `sent` if it was handed to at least one session (`qos` 0)."""
    replicas: NotRequired[int]
    """For `accepted`: the number of nodes that stored the message."""
    duplicate: NotRequired[Literal[True]]
    """For `accepted`: present if the message was a duplicate, which is not delivered again."""


class Recipient(TypedDict):
    """The recipient of a message. Contains either `user` or `room`."""

    user: NotRequired[str]
    room: NotRequired[str]


class Removed(TypedDict):
    """The result of a removal or erasure."""

    user: NotRequired[str]
    """The user ID, if the request was for a user."""
    room: NotRequired[str]
    """The room name, if the request was for a room."""
    removed: int
    """The number of messages that were removed."""


class RoomData(TypedDict):
    """A room's data."""

    room: str
    """The room name."""
    data: Data
    """The JSON object attached to the room."""


class RoomMembersMember(TypedDict):
    user: str
    permissions: Permissions
    read: Position
    hidden_through_ts: NotRequired[int]
    """The member cannot see, and so has not read, the messages whose `ts` is at most this."""
    data: Data


class RoomMembers(TypedDict):
    """A page of a room's members."""

    room: str
    count: int
    """The total number of members across all pages."""
    members: list[RoomMembersMember]
    """The members on this page."""
    next: NotRequired[str]
    """Pass this as `after` to fetch the next page. Omitted on the last page."""


class Sample(TypedDict):
    """One data point. Counts cover the `span_ms` leading up to `at`, and gauges are as of `at`."""

    received: int
    """The number of messages received from clients and backends."""
    delivered: int
    """The number of messages queued for sessions."""
    forwarded: int
    """The number of messages queued for other nodes."""
    cpu_ms: int
    """Always 0 on platforms other than Linux."""
    latency: dict[str, int]
    """The number of receipts per latency bucket, keyed by bucket index. Unlike percentiles, buckets can be summed across nodes."""
    rejections: dict[str, int]
    """The number of failed requests, keyed by error code."""
    at: int
    """The sample time in milliseconds since the Unix epoch. Always a multiple of 5000."""
    span_ms: int
    """The period that the counts cover. It is longer than 5 s if the node was paused."""
    sessions: int
    members_alive: int
    stored_bytes: int
    limit_bytes: int
    """The memory budget for `stored_bytes`."""
    resident_bytes: int
    """Always 0 on platforms other than Linux."""
    webhook_lag_ms: int
    archive_lag_ms: int
    active_conversations: int
    """The number of conversations that the node owns and has in memory."""
    passive_conversations: int
    """The number of conversations that the node owns and that only the archive has."""


class Session(TypedDict):
    """One client connection. `address`, `user_agent`, `protocol`, `rooms`, `room_count` and `queued_bytes` are only present with `details`, and only if the session's node responded."""

    address: NotRequired[str]
    """The client's IP address and port."""
    user_agent: NotRequired[str]
    """The client's `User-Agent` header."""
    protocol: NotRequired[str]
    """The protocol that the client uses."""
    rooms: NotRequired[list[str]]
    """Up to 100 of the rooms that the session has joined."""
    room_count: NotRequired[int]
    """The total number of rooms that the session has joined."""
    queued_bytes: NotRequired[int]
    """The size of the replies and stored messages waiting to be written to the client."""
    node: str
    """The node that the session is connected to."""
    session: str
    """The session ID, as sent to the client in `welcome`."""
    since: int
    """When the session connected, in milliseconds since the Unix epoch, or 0 if unknown."""


class StatsNodes(TypedDict):
    """One node's entry in the response to `GET /v1/stats`."""

    version: str
    latency_bounds: list[float]
    """The upper bounds of the latency buckets, in seconds. An additional final bucket is unbounded."""
    samples: list[Sample]
    """One sample per 5 s, oldest first."""
    alerts: list[Alert]


class Stats(TypedDict):
    """Recent metric samples and alerts from all nodes."""

    now: int
    """The current time on the node that served the request, in milliseconds since the Unix epoch."""
    nodes: dict[str, StatsNodes]
    """Each node's report, keyed by node ID."""
    missing: list[str]
    """The IDs of live nodes that did not respond."""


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
    permissions: Permissions
    unread: int
    """The number of messages from other users after `read`, including any that are no longer stored. A streamed message counts at the position where it ended."""
    mentions: int
    """The number of unread messages that mention the user."""
    read: Position
    top: Position
    """The other fields describe the room as of this position."""
    data: Data
    prefs: Prefs
    added_ts: int
    """When the user became a member, in milliseconds since the Unix epoch."""
    last: NotRequired[StoredMessage]
    """The last non-silent message, with a body of at most 512 bytes. Omitted if the member cannot see any."""


class UserRooms(TypedDict):
    """A page of a user's room list."""

    unread: int
    """The total number of unread messages across all pages, subject to each room's `alerts`."""
    rooms: list[UserRoom]
    """The rooms, most recent first. Sorted by `last.ts`, or by `added_ts` if there is no `last`."""
    next: NotRequired[str]
    """Pass this as `after` to fetch the next page. Omitted on the last page."""
    unavailable: NotRequired[list[str]]
    """Rooms whose nodes are down or did not respond within 5 seconds. They are excluded from all pages and from `unread`. Omitted if empty."""
    partial: NotRequired[bool]
    """True if the archive is unavailable, so that passive rooms may be missing from all pages and from `unread`. Omitted otherwise."""


class ToUser(TypedDict):
    user: Name
    """The recipient's user ID."""


class ToUsers(TypedDict):
    """Shorthand for one message per user, each with its own receipt. Each recipient sees only their own ID in `to`. Every user counts toward the limit of 1,000 messages per request."""

    users: list[str]
    """The recipients' user IDs."""


class ToRoom(TypedDict):
    room: Name
    """The room name."""


MessageToUsers = TypedDict(
    "MessageToUsers",
    {
        "from": Name,
        "as_user": NotRequired[bool],
        "to": ToUsers,
        "id": NotRequired[str],
        "body": NotRequired[Any],
        "qos": NotRequired[Literal[0, 1]],
        "notify": NotRequired[bool],
        "type": NotRequired[Literal["send", "edit", "delete", "append", "cancel", "react"]],
        "echo": NotRequired[bool],
        "session": NotRequired[str],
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


class SendParametersQuery(TypedDict):
    ordered: NotRequired[bool]


SendResponse: TypeAlias = Receipt | list[Receipt | FailedReceipt]


SendResponse1: TypeAlias = FailedReceipt | Fault


class GetUserParametersQuery(TypedDict):
    details: NotRequired[bool]


class GetUserRoomsParametersQuery(TypedDict):
    after: NotRequired[str]
    limit: NotRequired[int]
    as_user: NotRequired[Name]


class GetMessagesParametersQuery(TypedDict):
    before: NotRequired[str]
    since: NotRequired[str]
    around_from: NotRequired[Name]
    around_id: NotRequired[str]
    limit: NotRequired[int]
    as_user: NotRequired[Name]


class ListRoomsParametersQuery(TypedDict):
    prefix: NotRequired[str]
    order: NotRequired[Literal["busiest", "name"]]
    after: NotRequired[str]
    limit: NotRequired[int]


class ListRoomsResponseRoom(TypedDict):
    """A summary of a room, as reported by its owner."""

    owner: str
    passive: NotRequired[bool]
    """Set if only the archive has the room. Its members and messages are then not counted."""
    members: int
    stored: int
    """The number of messages in memory."""
    per_minute: int
    """The number of stored messages from the last minute."""
    last_at: NotRequired[int]
    """The time of the last stored message, in milliseconds since the Unix epoch."""
    room: str
    users: int
    """The number of users who have joined."""


class ListRoomsResponse(TypedDict):
    rooms: list[ListRoomsResponseRoom]
    """The rooms, in the requested order."""
    total: NotRequired[int]
    """The total number of rooms that match the prefix. Absent with `order=name`."""
    next: NotRequired[str]
    """With `order=name`, the value of `after` for the next page. Absent on the last page."""
    partial: NotRequired[bool]
    """With `order=name`, set if rooms may be missing because a partition or the archive is unavailable. Request the same page again."""
    missing: Missing
    """The nodes whose rooms are missing from the list."""


class GetRoomParametersQuery(TypedDict):
    after: NotRequired[Name]
    limit: NotRequired[int]
    details: NotRequired[bool]


class GetMembersParametersQuery(TypedDict):
    after: NotRequired[Name]
    limit: NotRequired[int]
    as_user: NotRequired[Name]


class GetRoomMessagesParametersQuery(TypedDict):
    before: NotRequired[str]
    since: NotRequired[str]
    around_from: NotRequired[Name]
    around_id: NotRequired[str]
    limit: NotRequired[int]
    as_user: NotRequired[Name]


class BackupParametersQuery(TypedDict):
    after: NotRequired[str]
    archive: NotRequired[bool]
    export: NotRequired[bool]
    room: NotRequired[Name]
    user: NotRequired[Name]


class BootstrapParametersQuery(TypedDict):
    from_archive: NotRequired[bool]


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
    """The nodes that did not respond."""
    node: str
    """The ID of the node that served the request."""
    others: dict[str, dict[str, Any]]
    """For each other node, the settings that differ from `settings`."""
    settings: dict[str, Any]
    """This node's settings, keyed as in a configuration file, plus `log_filter`."""


class SetLogFilterParametersQuery(TypedDict):
    node: NotRequired[str]


class SetLogFilterRequest(TypedDict):
    filter: str
    """A filter in `RUST_LOG` syntax, except that every module needs an explicit level. An empty string restores the filter from startup."""


class SetLogFilterResponse(TypedDict):
    missing: Missing
    """The nodes that did not respond."""
    nodes: dict[str, str]
    """Each node's new filter, keyed by node ID."""


Activity = TypedDict(
    "Activity",
    {
        "at": int,
        "node": str,
        "event": Literal[
            "accepted", "sent", "rejected", "delivered", "dropped", "acknowledged", "connected", "closed", "gap"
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
    """One node's view of the cluster."""

    node: str
    """The ID of the node that served the request."""
    cluster_id: NotRequired[str]
    """The cluster ID, as 16 hex digits. Absent until this node belongs to a cluster."""
    bootstrap: NotRequired[ClusterBootstrap]
    """What the cluster's first bootstrap is waiting for. Absent if it is not waiting."""
    digest: str
    """A fingerprint of the ring. Nodes with the same digest agree on the placement of every user."""
    sessions: int
    """The number of sessions on this node."""
    guests: int
    """The number of guest sessions: sessions on other nodes whose users this node owns."""
    coordinator: NotRequired[str]
    """The node that coordinates the partition map. Absent if this node does not know of one."""
    voters: list[str]
    """The nodes that vote on changes to the partition map. Empty until this node has a map."""
    quorum: bool
    """Whether this node can reach a quorum of the voters. Without one, it cannot store anything."""
    absent: list[str]
    """Members of the partition map that are not live, and removed members that a partition still needs."""
    missing_directories: NotRequired[list[str]]
    """Running nodes whose previous data directory the cluster is waiting for. Absent if there are none."""
    conflicts: NotRequired[list[ClusterConflict]]
    """Peers that were rejected in the last 30 seconds. Absent if there are none."""
    forced_out: NotRequired[bool]
    """`true` if the cluster has continued without this node's data directory. Absent otherwise."""
    accepted_losses: NotRequired[list[AcceptedLoss]]
    """The last 64 data losses that operators accepted, oldest first. Absent if there are none."""
    partitions: Partitions
    """The health of the cluster's partitions."""
    archive: NotRequired[ClusterArchive]
    """The state of the archive. Absent if this node has none."""
    members: list[Member]
    """The nodes that this node knows about, including itself."""
    failed_seeds: NotRequired[list[FailedSeed]]
    """Seeds that this node cannot reach. Absent if there are none."""
    warnings: NotRequired[list[str]]
    """Human-readable descriptions of problems that an operator should fix, such as uneven zones. Absent if there are none."""


class History(TypedDict):
    """A page of stored messages. `epoch` and `offset` mark the end of the page. Pass them as `since` to fetch the next one."""

    epoch: str
    offset: int
    recovered: NotRequired[bool]
    """Present if the request has `since`. `false` if some messages after that position may be missing. With an archive, removed and expired messages are not missing."""
    messages: list[StoredMessage]
    """The messages, oldest first."""
    more: bool
    """Whether there are older messages or, with `since`, newer ones."""
    newer: NotRequired[bool]
    """For a page around a message, whether there are newer messages."""
    truncated: NotRequired[bool]
    """Set on a conversation's oldest page if earlier messages were dropped because of an age or size limit, or to free memory. Never set with an archive."""
    top: HistoryTop
    """The messages include all changes up to this position, and none after it."""


class MemberOptions(TypedDict):
    """The options for one membership."""

    permissions: NotRequired[Permissions]
    """The member's permissions. If omitted, an existing member is unchanged and a new member gets `rw`."""
    history: NotRequired[bool]
    """Set to false to hide messages from before the user became a member. If omitted, an existing member is unchanged and a new member sees all history."""
    data: NotRequired[Data]
    """Data that all members can see, such as a display name. Limited to 1 KiB. Replaces the existing data entirely, or leaves it unchanged if omitted."""


class MemberUpdate(TypedDict):
    """A bulk membership update. At least one of `add` and `remove` is required."""

    add: NotRequired[list[Name]]
    """The users to add. `permissions`, `history` and `data` apply to all of them."""
    remove: NotRequired[list[Name]]
    """The users to remove. Must not overlap with `add`."""
    permissions: NotRequired[Permissions]
    """The member's permissions. If omitted, an existing member is unchanged and a new member gets `rw`."""
    history: NotRequired[bool]
    """Set to false to hide messages from before the user became a member. If omitted, an existing member is unchanged and a new member sees all history."""
    data: NotRequired[Data]
    """Data that all members can see, such as a display name. Limited to 1 KiB. Replaces the existing data entirely, or leaves it unchanged if omitted."""


class Room(TypedDict):
    """A room and a page of the users who have joined it."""

    room: str
    count: int
    """The total number of users in the room."""
    users: list[str]
    """The users on this page, in byte order."""
    next: NotRequired[str]
    """Pass this as `after` to fetch the next page. Omitted on the last page."""
    owner: NotRequired[str]
    passive: NotRequired[bool]
    """Set if only the archive has the room. Its members and messages are then not counted."""
    members: NotRequired[int]
    stored: NotRequired[int]
    """The number of messages in memory."""
    per_minute: NotRequired[int]
    """The number of stored messages from the last minute."""
    last_at: NotRequired[int]
    """The time of the last stored message, in milliseconds since the Unix epoch."""
    recent: NotRequired[list[Activity]]
    """Recent problems, oldest first: up to 25 session closes, 25 `offline` rejections and 25 other rejections. Only present with `details`."""
    missing: NotRequired[Missing]
    """The nodes that could not be queried. Only present with `details`."""


Target: TypeAlias = ToUser | ToRoom | Literal["everyone"]
"""The recipient of a message: one user, several users, a room, or everyone."""


class User(TypedDict):
    """A user's sessions, placement and inbox."""

    user: str
    """The user ID."""
    online: bool
    """Whether the user has at least one session."""
    sessions: list[Session]
    """The user's sessions on all nodes."""
    owner: NotRequired[str]
    """The node that owns the user, according to this node. Absent if the ring is empty."""
    successors: list[str]
    """The nodes that would take over if the owner failed, in order of preference."""
    inbox: NotRequired[Inbox]
    """Absent if no messages have been stored for the user, or if the inbox is currently unavailable. Listing the inbox's messages distinguishes the two cases."""
    conversations: NotRequired[UserRooms]
    """The first page of the user's rooms. Only present with `details`, and omitted if it cannot be read within 2 seconds."""
    recent: NotRequired[list[Activity]]
    """Recent problems, oldest first: up to 25 session closes, 25 `offline` rejections and 25 other rejections. Only present with `details`."""
    missing: NotRequired[Missing]
    """The nodes that could not be queried. Only present with `details`."""


Message = TypedDict(
    "Message",
    {
        "from": Name,
        "as_user": NotRequired[bool],
        "to": Target,
        "id": NotRequired[str],
        "body": NotRequired[Any],
        "qos": NotRequired[Literal[0, 1]],
        "notify": NotRequired[bool],
        "type": NotRequired[Literal["send", "edit", "delete", "append", "cancel", "react"]],
        "echo": NotRequired[bool],
        "session": NotRequired[str],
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
