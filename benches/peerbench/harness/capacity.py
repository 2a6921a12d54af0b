"""Opens as many connections as the machine can hold."""

import resource
import time
from collections import Counter
from typing import NamedTuple

from . import log, machine
from .measure import cpu_percent

# A conservative estimate that covers the node, the generator and both kernel sockets.
BYTES_PER_CONNECTION = 24 * 1024
# The fraction of available memory and system-wide file descriptors that a run may use.
SHARE = 0.5
# The average fraction of a process's file descriptor limit to use. The rest is headroom, because
# the ring assigns more users to some nodes than to others.
FILL = 0.85
# Maximum connections per generator. The limits are rechecked after each generator connects.
MAX_STEP = 10_000


class Plan(NamedTuple):
    connections: int
    limited_by: str
    nodes: int
    step: int


def plan(options):
    """Returns how many connections fit on the largest cluster."""
    nodes = max(options.nodes)
    per_process = int(resource.getrlimit(resource.RLIMIT_NOFILE)[0] * FILL)
    limits = {
        "the option `connections`": options.connections,
        "memory": int(machine.available_bytes() * SHARE / BYTES_PER_CONNECTION),
        "open files of the machine": int(machine.available_files() * SHARE / 2),
        "open files of each node": per_process * nodes,
    }
    limited_by = min(limits, key=limits.get)
    return Plan(limits[limited_by], limited_by, nodes, min(per_process, MAX_STEP))


def measurement(plan):
    """Returns a measurement that opens the connections, holds them, and sends a message to each."""

    def many_connections(cluster, options):
        start = time.monotonic()
        connections, limited_by = _ramp_up(cluster, plan, deadline=start + options.ramp)
        figures = {
            "connections": connections,
            "limited_by": limited_by,
            "per_second": connections / (time.monotonic() - start),
            "cpu_percent": cpu_percent(cluster, options.hold),
            "mib": cluster.resident_bytes() / 2**20,
            "delivered": 0,
            "faults": Counter(),
        }
        for generator in cluster.generators:
            generator.proceed()
            summary = generator.reach("finished")
            figures["delivered"] += summary["delivered"]
            figures["faults"].update(summary["faults"])
        return figures

    return many_connections


def _ramp_up(cluster, plan, deadline):
    """Returns the number of open connections, and the limit that stopped the ramp-up."""
    reserve = machine.available_bytes() * (1 - SHARE)
    connections = 0
    while True:
        users = min(plan.step, plan.connections - connections)
        cluster.start_generator("idle", users=users, first_user=connections).reach("connected")
        connections += users
        log(f"  {connections:,} connections, {machine.available_bytes() / 2**30:.2f} GiB free")
        if connections == plan.connections:
            return connections, plan.limited_by
        if machine.available_bytes() < reserve:
            return connections, "memory"
        if time.monotonic() > deadline:
            return connections, "the time to connect (`ramp`)"
