# Generated from _async/backend.py by `check --write`. Do not edit.
"""The HTTP API client, with one method per endpoint."""

import contextlib
import copy
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast, overload

import httpx
from typing_extensions import Self, Unpack

from .. import types
from .._deltas import Delta, Piped
from .._error import RingpostError
from .._http import Call, encode, parse, path, transport_error
from .._retries import expand, new_id, users_of
from .nodes import Nodes
from .pipe import Pipe

T = TypeVar("T")


class Backend:
    """A client for the Ringpost HTTP API.

    Create one client and share it, so that it can reuse connections and remember which node is
    healthy. It is safe to share across threads, forks and event loops: each process and each loop
    opens its own connections.

    Methods are named after the operations in the OpenAPI document. Each call is retried, failing
    over to other nodes, and raises `RingpostError` if it still fails. Methods that take an
    `idempotency_key` generate a random one by default. Pass your own if your application may retry
    the call itself.

    Args:
        nodes: Admin URLs, such as `http://10.0.0.1:7201`. Calls go to the first node until it
            fails, and then to the next.
        api_key: A key from `--api-keys-file`, or the contents of such a file, whose first key is used.
        timeout_s: Total time allowed for a call, including retries. Keep it below
            `--dedupe-window`. For a batch, it restarts whenever a message gets its final receipt.
        attempt_timeout_s: How long to wait for an unresponsive node before failing over. Must be at
            least 3.
        http: A function that creates an httpx client, for example to trust a private CA. It is
            called once per process and event loop. You can also pass a client instance, which you
            must close yourself. Using an instance from a second process or event loop raises
            `RuntimeError`.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        api_key: str | None = None,
        timeout_s: float = 30,
        attempt_timeout_s: float = 5,
        http: httpx.Client | Callable[[], httpx.Client] | None = None,
    ) -> None:
        self._nodes = Nodes([nodes] if isinstance(nodes, str) else nodes, api_key, attempt_timeout_s, http)
        self._timeout_s = timeout_s

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections of this process and event loop. Later calls reconnect."""
        self._nodes.close()

    def with_timeout(self, timeout_s: float) -> Self:
        """Returns a copy with a different timeout. It shares connections and failover state."""
        client = copy.copy(self)
        client._timeout_s = timeout_s
        return client

    @overload
    def send(self, message: types.Message, /, *, traceparent: str | None = None) -> types.Receipt: ...

    @overload
    def send(
        self,
        messages: types.MessageToUsers | Sequence[types.Message | types.MessageToUsers],
        /,
        *,
        traceparent: str | None = None,
    ) -> list[types.Receipt | types.FailedReceipt]: ...

    def send(self, messages: Any, /, *, traceparent: str | None = None) -> Any:
        """Sends or changes one or more messages. A message without an `id` gets a random one.

        For a single message, this returns its receipt or raises `RingpostError`.

        For a list, or a message to several `users`, it returns one receipt per message and user, up
        to 1,000. Check the `status` of every receipt, because a batch raises only if no node
        responded with receipts. Each recipient receives its messages in list order.

        `traceparent` is a W3C trace context, which the nodes log with the messages.
        """
        is_list = not isinstance(messages, Mapping)
        outgoing = expand(messages if is_list else [messages])
        self._nodes.send(outgoing, self._timeout_s, traceparent)
        if is_list or users_of(messages) is not None:
            return [entry.receipt() for entry in outgoing]
        if isinstance(result := outgoing[0].result, RingpostError):
            raise result
        return result

    def pipe(
        self,
        source: Iterable[Delta],
        *,
        from_: str,
        to: types.ToUser | types.ToRoom,
        id: str | None = None,
        body: str | Sequence[Mapping[str, Any]] = "",
        mentions: Sequence[str] = (),
        silent: bool = False,
        notify: bool = False,
        timeout_s: int = 60,
        join_s: float = 0.04,
        keep_alive_s: float = 1,
        on_stop: Callable[[], object] | None = None,
        traceparent: str | None = None,
    ) -> Piped:
        """Streams `source` into a single open message, and returns when the message ends.

        The source is always closed. If the message ends first, for example because a user pressed
        Stop, an asynchronous source is cancelled at its current `await`, and a synchronous source
        is closed after its next delta.

        If the source raises, the caller is interrupted, or an append fails permanently, the message
        is cancelled with the text sent so far and the exception propagates.

        Args:
            source: Yields text, or also parts if `body` is a list. `None` is skipped. The source is
                not read until the message is open.
            from_: The sender. This, `to`, `id`, `mentions`, `silent`, `notify` and `traceparent`
                have the same meaning as in `send`.
            body: The initial body. Pass `[]` for a list of parts.
            timeout_s: How long the message stays open if this process dies, from 1 to 3,600.
            join_s: How long to coalesce deltas into one append.
            keep_alive_s: How often to send an empty append while the source is idle. This keeps the
                message open and detects Stop.
            on_stop: Called as soon as the message ends before the source does, so that you can wake
                a blocked source. The synchronous client calls it from another thread.
        """
        if not isinstance(source, Iterable):
            expected = Iterable.__name__
            raise TypeError(f"source must be an {expected}, not {type(source).__name__}")
        if on_stop is not None and not callable(on_stop):
            raise TypeError("on_stop must be a function")
        opening: types.Message = {
            "from": from_,
            "to": to,
            "id": new_id() if id is None else id,
            "body": body,
            "open": True,
            "timeout_s": timeout_s,
            "mentions": list(mentions),
            "silent": silent,
            "notify": notify,
        }
        pipe = Pipe(self, opening, join_s=join_s, keep_alive_s=keep_alive_s, on_stop=on_stop, traceparent=traceparent)
        return Piped(opening["id"], pipe.run(source))

    def get_user(self, user: str, **query: Unpack[types.GetUserParametersQuery]) -> types.User:
        """Returns a user's sessions and inbox. For frequent calls, pass `details=False`."""
        return self._json(types.User, Call("GET", path("users", user), query))

    def get_user_rooms(self, user: str, **query: Unpack[types.GetUserRoomsParametersQuery]) -> types.UserRooms:
        """Returns a page of a user's rooms, with unread counts and last messages."""
        return self._json(types.UserRooms, Call("GET", path("users", user, "rooms"), query))

    def get_messages(self, user: str, **query: Unpack[types.GetMessagesParametersQuery]) -> types.History:
        """Returns a page of a user's inbox, oldest message first."""
        return self._json(types.History, Call("GET", path("users", user, "messages"), query))

    def disconnect(self, user: str) -> types.Closed:
        """Closes all of a user's sessions."""
        return self._json(types.Closed, Call("DELETE", path("users", user, "sessions")))

    def clear_inbox(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes all stored messages from a user's inbox."""
        call = Call("DELETE", path("users", user, "messages"), headers=idempotency_header(idempotency_key))
        return self._json(types.Removed, call)

    def remove_sent(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes the messages and reactions that a user has sent."""
        call = Call("DELETE", path("users", user, "sent"), headers=idempotency_header(idempotency_key))
        return self._json(types.Removed, call)

    def erase_user(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Erases a user's memberships, inbox, sent messages and reactions."""
        return self._json(
            types.Removed, Call("DELETE", path("users", user), headers=idempotency_header(idempotency_key))
        )

    def list_rooms(self, **query: Unpack[types.ListRoomsParametersQuery]) -> types.ListRoomsResponse:
        """Lists rooms. This queries every node, and is intended for operators."""
        return self._json(types.ListRoomsResponse, Call("GET", path("rooms"), query))

    def get_room(self, room: str, **query: Unpack[types.GetRoomParametersQuery]) -> types.Room:
        """Returns the users who are currently in a room."""
        return self._json(types.Room, Call("GET", path("rooms", room), query))

    def get_room_messages(self, room: str, **query: Unpack[types.GetRoomMessagesParametersQuery]) -> types.History:
        """Returns a page of a room's messages, oldest first."""
        return self._json(types.History, Call("GET", path("rooms", room, "messages"), query))

    def get_room_data(self, room: str) -> types.RoomData:
        """Returns a room's data. Fails with `not_found` if the room is not a conversation."""
        return self._json(types.RoomData, Call("GET", path("rooms", room, "data")))

    def patch_room_data(self, room: str, data: types.Data, *, idempotency_key: str | None = None) -> types.RoomData:
        """Sets the given keys in a room's data. A value of `None` removes the key.

        The room must have at least one member, and its data is limited to 8 KiB.
        """
        call = Call(
            "PATCH", path("rooms", room, "data"), content=encode(data), headers=idempotency_header(idempotency_key)
        )
        return self._json(types.RoomData, call)

    def clear_room(self, room: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes a room's messages."""
        call = Call("DELETE", path("rooms", room, "messages"), headers=idempotency_header(idempotency_key))
        return self._json(types.Removed, call)

    def erase_room(self, room: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Erases a room's messages, data and members."""
        return self._json(
            types.Removed, Call("DELETE", path("rooms", room), headers=idempotency_header(idempotency_key))
        )

    def get_members(self, room: str, **query: Unpack[types.GetMembersParametersQuery]) -> types.RoomMembers:
        """Returns a page of a room's members."""
        return self._json(types.RoomMembers, Call("GET", path("rooms", room, "members"), query))

    def add_member(self, room: str, user: str, **fields: Unpack[types.MemberOptions]) -> types.Membership:
        """Adds a member, or updates an existing member's permissions or data."""
        call = Call("PUT", path("rooms", room, "members", user), content=encode(fields))
        return self._json(types.Membership, call)

    def remove_member(self, room: str, user: str) -> types.Membership:
        """Removes a member. Succeeds even if the user is not a member."""
        return self._json(types.Membership, Call("DELETE", path("rooms", room, "members", user)))

    def update_members(self, room: str, **fields: Unpack[types.MemberUpdate]) -> types.MemberCount:
        """Adds and removes up to 1,000 members."""
        call = Call("PATCH", path("rooms", room, "members"), content=encode(fields))
        return self._json(types.MemberCount, call)

    def patch_prefs(
        self, room: str, user: str, *, idempotency_key: str | None = None, **fields: Unpack[types.PrefsPatch]
    ) -> types.MemberPrefs:
        """Updates a member's personal settings for a room."""
        call = Call(
            "PATCH",
            path("rooms", room, "members", user, "prefs"),
            headers=idempotency_header(idempotency_key),
            content=encode(fields),
        )
        return self._json(types.MemberPrefs, call)

    def cluster(self) -> types.Cluster:
        """Returns one node's view of the cluster."""
        return self._json(types.Cluster, Call("GET", path("cluster")))

    def bootstrap(self, **query: Unpack[types.BootstrapParametersQuery]) -> types.Bootstrap:
        """Bootstraps a new cluster without waiting for missing seeds.

        Retry until `cluster_id` is set.
        """
        return self._json(types.Bootstrap, Call("POST", path("cluster", "bootstrap"), query))

    def remove_node(self, member: str, **query: Unpack[types.RemoveNodeParametersQuery]) -> types.NodeRemoval:
        """Removes a node from the cluster. Call it again until `state` is `gone`."""
        return self._json(types.NodeRemoval, Call("DELETE", path("cluster", "members", member), query))

    def accept_archive_loss(self) -> types.ArchiveLoss:
        """Continues with an archive whose database has lost writes that no node can repeat."""
        return self._json(types.ArchiveLoss, Call("POST", path("cluster", "archive", "accept-loss")))

    def compact(self) -> types.Compacted:
        """Erases removed data from every node's disk.

        On a large cluster, use `with_timeout` to allow more time.
        """
        return self._json(types.Compacted, Call("POST", path("compact")))

    def get_stats(self, **query: Unpack[types.GetStatsParametersQuery]) -> types.Stats:
        """Returns recent statistics and alerts for every node."""
        return self._json(types.Stats, Call("GET", path("stats"), query))

    def get_config(self) -> types.GetConfigResponse:
        """Returns one node's configuration, and how the other nodes differ from it."""
        return self._json(types.GetConfigResponse, Call("GET", path("config")))

    def set_log_filter(
        self, filter: str, **query: Unpack[types.SetLogFilterParametersQuery]
    ) -> types.SetLogFilterResponse:
        """Changes the nodes' log filter."""
        call = Call("PUT", path("log-filter"), query, content=encode({"filter": filter}))
        return self._json(types.SetLogFilterResponse, call)

    def backup(self, **query: Unpack[types.BackupParametersQuery]) -> bytes:
        """Returns one page of a backup, encoded as protobuf."""
        return (self._call(Call("GET", path("backup"), query))).content

    def restore(self, step: bytes) -> bytes:
        """Executes one step of a restore. The request and response are protobuf."""
        call = Call("POST", path("restore"), headers={"Content-Type": "application/x-protobuf"}, content=step)
        return (self._call(call)).content

    @contextlib.contextmanager
    def tail(self, **query: Unpack[types.TailParametersQuery]) -> Iterator[Iterator[types.Activity]]:
        """Streams live activity for a user or room.

        The stream ends when you leave the `with` block or the node closes it. It does not
        reconnect.
        """
        response = self._call(Call("GET", path("tail"), query, is_stream=True))
        with contextlib.closing(response):
            yield parse_activities(response)

    def healthz(self) -> str:
        """Returns as soon as any node is up."""
        return (self._call(Call("GET", "/healthz"))).text

    def readyz(self) -> str:
        """Returns as soon as any node is ready."""
        return (self._call(Call("GET", "/readyz"))).text

    def metrics(self) -> str:
        """Returns one node's metrics in the Prometheus text format."""
        return (self._call(Call("GET", "/metrics"))).text

    def _call(self, call: Call) -> httpx.Response:
        return self._nodes.call(call, self._timeout_s)

    def _json(self, _: type[T], call: Call) -> T:
        return cast(T, parse(self._call(call)))


def idempotency_header(idempotency_key: str | None) -> dict[str, str]:
    return {"Idempotency-Key": new_id() if idempotency_key is None else idempotency_key}


def parse_activities(response: httpx.Response) -> Iterator[types.Activity]:
    # Split lines by hand: httpx also breaks at U+2028, which can appear unescaped in JSON.
    rest = b""
    try:
        for chunk in response.iter_bytes():
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                if line.startswith(b"data:"):
                    yield json.loads(line.removeprefix(b"data:"))
    except httpx.RequestError as failure:
        raise transport_error(str(response.url), failure) from failure
