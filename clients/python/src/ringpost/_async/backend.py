"""The calls of the HTTP API."""

import contextlib
import copy
import json
from collections.abc import AsyncIterable, AsyncIterator, Callable, Mapping, Sequence
from typing import Any, TypeVar, cast, overload

import httpx
from typing_extensions import Self, Unpack

from .. import types
from .._deltas import Delta, Piped
from .._error import RingpostError
from .._http import Call, encode, no_answer, parse, path
from .._repeats import expand, new_id, users_of
from .nodes import Nodes
from .pipe import Pipe

T = TypeVar("T")


class AsyncBackend:
    """A client of the HTTP API. Keep one and share it: it remembers which node works, and keeps its connections.

    It is safe to share across threads, forks and event loops: each process and each loop opens its
    own connections.

    The calls are named as in the OpenAPI document. Each is repeated, also at other nodes, and raises a `RingpostError`
    if that does not help. An `idempotency_key` is random by default; give one if you may repeat the call yourself.

    Args:
        nodes: Admin addresses, such as `http://10.0.0.1:7201`. Calls go to the first until it fails, then to the next.
        api_key: A key of `--api-keys-file`.
        timeout_s: How long a call may take with all its repeats. Keep it below `--dedupe-window`.
        attempt_timeout_s: How long a node may be silent before a call goes to the next one. At least 3.
        http: A function that creates an httpx client, for example to trust a private CA. It is
            called once per process and event loop. You can also pass a client, which you must close
            yourself. Using that from a second process or event loop raises `RuntimeError`.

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
        http: httpx.AsyncClient | Callable[[], httpx.AsyncClient] | None = None,
    ) -> None:
        self._nodes = Nodes([nodes] if isinstance(nodes, str) else nodes, api_key, attempt_timeout_s, http)
        self._timeout_s = timeout_s

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Closes the connections of this process and event loop. A later call opens new ones."""
        await self._nodes.aclose()

    def with_timeout(self, timeout_s: float) -> Self:
        """Returns a client with another `timeout_s`, which shares the connections and the choice of the node."""
        other = copy.copy(self)
        other._timeout_s = timeout_s
        return other

    @overload
    async def send(self, message: types.Message, /, *, traceparent: str | None = None) -> types.Receipt: ...

    @overload
    async def send(
        self,
        messages: types.MessageToUsers | Sequence[types.Message | types.MessageToUsers],
        /,
        *,
        traceparent: str | None = None,
    ) -> list[types.Receipt | types.FailedReceipt]: ...

    async def send(self, messages: Any, /, *, traceparent: str | None = None) -> Any:
        """Sends or changes a message, and raises if that fails. A message without an `id` gets a random one.

        For a list, or a message to several `users`, it returns a receipt for each message and user, up to 1,000.
        Check the `status` of each. Such a call raises only if no node has answered with receipts.
        Each recipient gets its messages in list order.

        The nodes log `traceparent`, a W3C trace context, with the messages.
        """
        is_list = not isinstance(messages, Mapping)
        outgoing = expand(messages if is_list else [messages])
        await self._nodes.send(outgoing, self._timeout_s, traceparent)
        if is_list or users_of(messages) is not None:
            return [entry.receipt() for entry in outgoing]
        if isinstance(result := outgoing[0].result, RingpostError):
            raise result
        return result

    async def pipe(
        self,
        source: AsyncIterable[Delta],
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
        """Sends a stream as one message that grows, and returns when that has ended. It always closes the source.

        If the message ends first, as after Stop, an asynchronous source is cancelled where it waits. A synchronous one
        is closed at its next delta. If the source raises, the caller is interrupted, or an append fails for good, the
        message is cancelled with the text so far, and the exception goes on to the caller.

        Args:
            source: Yields text, and with `body=[]` also parts. It is read once the message is open.
            from_: The sender. `to`, `id`, `mentions`, `silent`, `notify` and `traceparent` are as in `send`, too.
            body: What the message begins with. Give `[]` for a list of parts.
            timeout_s: How long the message stays open if this process dies: 1 to 3,600.
            join_s: How long deltas are joined.
            keep_alive_s: How often a silent source causes an empty append, which keeps the message open and notices
                Stop.
            on_stop: Called at once if the message ends before the source; by the synchronous client in another thread.
                It lets you wake a source that blocks.
        """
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
        return Piped(opening["id"], await pipe.run(source))

    async def get_user(self, user: str, **query: Unpack[types.GetUserParametersQuery]) -> types.User:
        """Returns a user's sessions and inbox. Give `details=False` if you call it often."""
        return await self._json(types.User, Call("GET", path("users", user), query))

    async def get_user_rooms(self, user: str, **query: Unpack[types.GetUserRoomsParametersQuery]) -> types.UserRooms:
        """Returns a page of a user's rooms, with unread counts and last messages."""
        return await self._json(types.UserRooms, Call("GET", path("users", user, "rooms"), query))

    async def get_messages(self, user: str, **query: Unpack[types.GetMessagesParametersQuery]) -> types.History:
        """Returns a page of a user's inbox, the oldest message first."""
        return await self._json(types.History, Call("GET", path("users", user, "messages"), query))

    async def disconnect(self, user: str) -> types.Closed:
        """Closes all sessions of a user."""
        return await self._json(types.Closed, Call("DELETE", path("users", user, "sessions")))

    async def clear_inbox(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes the messages that are stored for a user."""
        call = Call("DELETE", path("users", user, "messages"), headers=keyed(idempotency_key))
        return await self._json(types.Removed, call)

    async def remove_sent(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes the messages and reactions that a user has sent."""
        call = Call("DELETE", path("users", user, "sent"), headers=keyed(idempotency_key))
        return await self._json(types.Removed, call)

    async def erase_user(self, user: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Erases a user's memberships, inbox, sent messages and reactions."""
        return await self._json(types.Removed, Call("DELETE", path("users", user), headers=keyed(idempotency_key)))

    async def list_rooms(self, **query: Unpack[types.ListRoomsParametersQuery]) -> types.ListRoomsResponse:
        """Lists rooms, for operators. It asks all nodes."""
        return await self._json(types.ListRoomsResponse, Call("GET", path("rooms"), query))

    async def get_room(self, room: str, **query: Unpack[types.GetRoomParametersQuery]) -> types.Room:
        """Returns who is in a room now."""
        return await self._json(types.Room, Call("GET", path("rooms", room), query))

    async def get_room_messages(
        self, room: str, **query: Unpack[types.GetRoomMessagesParametersQuery]
    ) -> types.History:
        """Returns a page of a room's messages, the oldest first."""
        return await self._json(types.History, Call("GET", path("rooms", room, "messages"), query))

    async def get_room_data(self, room: str) -> types.RoomData:
        """Returns a room's data. Fails with `not_found` if the room has no member."""
        return await self._json(types.RoomData, Call("GET", path("rooms", room, "data")))

    async def patch_room_data(
        self, room: str, data: types.Data, *, idempotency_key: str | None = None
    ) -> types.RoomData:
        """Replaces these keys of a room's data; `None` removes one. The room needs a member. 8 KiB in all."""
        call = Call("PATCH", path("rooms", room, "data"), content=encode(data), headers=keyed(idempotency_key))
        return await self._json(types.RoomData, call)

    async def clear_room(self, room: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Removes a room's messages."""
        call = Call("DELETE", path("rooms", room, "messages"), headers=keyed(idempotency_key))
        return await self._json(types.Removed, call)

    async def erase_room(self, room: str, *, idempotency_key: str | None = None) -> types.Removed:
        """Erases a room's messages, data and members."""
        return await self._json(types.Removed, Call("DELETE", path("rooms", room), headers=keyed(idempotency_key)))

    async def get_members(self, room: str, **query: Unpack[types.GetMembersParametersQuery]) -> types.RoomMembers:
        """Returns a page of a room's members."""
        return await self._json(types.RoomMembers, Call("GET", path("rooms", room, "members"), query))

    async def add_member(self, room: str, user: str, **fields: Unpack[types.MemberOptions]) -> types.Membership:
        """Adds a member, or changes its rights or data."""
        call = Call("PUT", path("rooms", room, "members", user), content=encode(fields))
        return await self._json(types.Membership, call)

    async def remove_member(self, room: str, user: str) -> types.Membership:
        """Removes a member. Succeeds also if the user is none."""
        return await self._json(types.Membership, Call("DELETE", path("rooms", room, "members", user)))

    async def update_members(self, room: str, **fields: Unpack[types.MemberUpdate]) -> types.MemberCount:
        """Adds and removes up to 1,000 members."""
        call = Call("PATCH", path("rooms", room, "members"), content=encode(fields))
        return await self._json(types.MemberCount, call)

    async def patch_prefs(
        self, room: str, user: str, *, idempotency_key: str | None = None, **fields: Unpack[types.PrefsPatch]
    ) -> types.MemberPrefs:
        """Changes a member's own settings."""
        call = Call(
            "PATCH",
            path("rooms", room, "members", user, "prefs"),
            headers=keyed(idempotency_key),
            content=encode(fields),
        )
        return await self._json(types.MemberPrefs, call)

    async def cluster(self) -> types.Cluster:
        """Returns the cluster as one node sees it."""
        return await self._json(types.Cluster, Call("GET", path("cluster")))

    async def bootstrap(self) -> types.Bootstrap:
        """Bootstraps a new cluster without waiting for missing seeds. Retry until `cluster_id` is set."""
        return await self._json(types.Bootstrap, Call("POST", path("cluster", "bootstrap")))

    async def remove_node(self, member: str, **query: Unpack[types.RemoveNodeParametersQuery]) -> types.NodeRemoval:
        """Takes a node out of the cluster. Call it again until `state` is `gone`."""
        return await self._json(types.NodeRemoval, Call("DELETE", path("cluster", "members", member), query))

    async def compact(self) -> types.Compacted:
        """Erases removed data from the disks of all nodes. With much data, give it more time by `with_timeout`."""
        return await self._json(types.Compacted, Call("POST", path("compact")))

    async def get_stats(self, **query: Unpack[types.GetStatsParametersQuery]) -> types.Stats:
        """Returns the recent figures and the alerts of all nodes."""
        return await self._json(types.Stats, Call("GET", path("stats"), query))

    async def get_config(self) -> types.GetConfigResponse:
        """Returns the settings of one node, and where the others differ."""
        return await self._json(types.GetConfigResponse, Call("GET", path("config")))

    async def set_log_filter(
        self, filter: str, **query: Unpack[types.SetLogFilterParametersQuery]
    ) -> types.SetLogFilterResponse:
        """Changes what the nodes log."""
        call = Call("PUT", path("log-filter"), query, content=encode({"filter": filter}))
        return await self._json(types.SetLogFilterResponse, call)

    async def backup(self, **query: Unpack[types.BackupParametersQuery]) -> bytes:
        """Returns a page of a backup, as protobuf."""
        return (await self._call(Call("GET", path("backup"), query))).content

    async def restore(self, step: bytes) -> bytes:
        """Takes a step of a restore. Both bodies are protobuf."""
        call = Call("POST", path("restore"), headers={"Content-Type": "application/x-protobuf"}, content=step)
        return (await self._call(call)).content

    @contextlib.asynccontextmanager
    async def tail(self, **query: Unpack[types.TailParametersQuery]) -> AsyncIterator[AsyncIterator[types.Activity]]:
        """Follows a user or a room, until you leave the `with` block or the node ends it. It does not resume."""
        response = await self._call(Call("GET", path("tail"), query, is_stream=True))
        async with contextlib.aclosing(response):
            yield activities(response)

    async def healthz(self) -> str:
        """Returns as soon as one of the nodes is alive."""
        return (await self._call(Call("GET", "/healthz"))).text

    async def readyz(self) -> str:
        """Returns as soon as one of the nodes is ready."""
        return (await self._call(Call("GET", "/readyz"))).text

    async def metrics(self) -> str:
        """Returns the metrics of one node, in the text format of Prometheus."""
        return (await self._call(Call("GET", "/metrics"))).text

    async def _call(self, call: Call) -> httpx.Response:
        return await self._nodes.call(call, self._timeout_s)

    async def _json(self, _: type[T], call: Call) -> T:
        return cast(T, parse(await self._call(call)))


def keyed(idempotency_key: str | None) -> dict[str, str]:
    return {"Idempotency-Key": new_id() if idempotency_key is None else idempotency_key}


async def activities(response: httpx.Response) -> AsyncIterator[types.Activity]:
    # The lines of httpx also end at U+2028, which JSON does not escape.
    rest = b""
    try:
        async for chunk in response.aiter_bytes():
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                if line.startswith(b"data:"):
                    yield json.loads(line.removeprefix(b"data:"))
    except httpx.RequestError as failure:
        raise no_answer(str(response.url), failure) from failure
