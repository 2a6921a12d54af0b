"""Tells an outage of Ringpost from the failures that a user can provoke.

The error of a call cannot: a full pool, a slow callback and a busy room also end in a timeout or in
`unreachable`. So this asks every node for the state of the cluster, which no user can influence.
"""

import errno

import httpx

from .._async.backend import AsyncBackend
from .._async.nodes import Nodes
from .._error import RingpostError
from .._http import Call, parse, path

# Long enough for the kernel to report a host that does not answer on the local network.
PROBE_TIMEOUT_S = 4
# Other failures to connect can be local, such as running out of file descriptors.
DOWN_ERRNOS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)


async def is_down(backend: AsyncBackend, room: str) -> bool:
    """Returns whether no node can serve the room. In doubt, Ringpost is up."""
    nodes = backend._nodes
    for url in nodes.urls:
        if not await is_node_down(nodes, url, room):
            return False
    return True


async def is_node_down(nodes: Nodes, url: str, room: str) -> bool:
    try:
        cluster = parse(await nodes.probe(url, Call("GET", path("cluster")), PROBE_TIMEOUT_S))
    except RingpostError as error:
        return isinstance(error.__cause__, httpx.ConnectError) and is_refused(error.__cause__)
    if not cluster["quorum"]:
        return True
    try:
        if cluster["partitions"]["unavailable"]:
            # Unlike other reads, this one does not wait for the room to get an owner.
            await nodes.probe(url, Call("GET", path("rooms", room, "members"), {"limit": 1}), PROBE_TIMEOUT_S)
    except RingpostError as error:
        # An error with a cause is this client's, not the node's.
        return error.code == "unreachable" and not error.__cause__
    return False


def is_refused(error: BaseException) -> bool:
    """Returns whether the root of an error is that a host is unreachable or does not listen."""
    # A name with several addresses fails with a group of errors.
    if group := getattr(error, "exceptions", None):
        return all(map(is_refused, group))
    if isinstance(error, OSError) and error.errno:
        return error.errno in DOWN_ERRNOS
    cause = error.__cause__ or error.__context__
    return cause is not None and is_refused(cause)
