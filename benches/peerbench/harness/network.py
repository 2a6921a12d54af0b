"""Machines that can be cut off, or vanish. Each is a network namespace, behind a router that has the clients.

The router is itself in new user, network and PID namespaces. So this needs no privileges, cannot touch
the host's network, and leaves nothing behind: when its first process exits, the kernel ends the rest.
"""

# The modules that this one calls have no annotations.
# mypy: allow-untyped-calls

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from . import BenchError
from .cluster import Cluster

# Runs the command that follows as the first process of the router.
ISOLATE = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")
SUBNET = "10.0.0.0/16"


def is_available() -> bool:
    probe = [*ISOLATE, "nsenter", "--net=/proc/1/ns/net", "ip", "link", "add", "type", "veth"]
    try:
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


def _ip(*commands: str, launcher: Sequence[str] = ()) -> None:
    subprocess.run([*launcher, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Machine:
    def __init__(self, cluster: Cluster, number: int) -> None:
        self.name = f"machine{number}"
        self.host = f"10.0.{number}.2"
        holder = cluster.start_server("unshare", "--net", "sleep", "infinity")
        namespace = f"/proc/{holder.pid}/ns/net"
        cluster.wait_until("the namespace exists", lambda: not os.path.samefile(namespace, "/proc/self/ns/net"))
        # Runs the command that follows on this machine.
        self.launcher = ("nsenter", f"--net={namespace}")
        gateway, mac = f"10.0.{number}.1", f"02:00:00:00:00:{number:02x}"
        _ip(
            f"link add {self.name} type veth peer name eth0 address {mac} netns {holder.pid}",
            f"address add {gateway}/24 dev {self.name}",
            f"link set {self.name} up",
            # Otherwise, a failed ARP request would tell senders that the machine has vanished.
            f"neighbor add {self.host} lladdr {mac} dev {self.name} nud permanent",
        )
        _ip(
            "link set lo up",
            f"address add {self.host}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {gateway}",
            launcher=self.launcher,
        )

    def unplug(self) -> None:
        """From now on, the machine answers nothing, not even with a reset when its processes die."""
        _ip("address flush dev eth0", launcher=self.launcher)


class Network:
    def __init__(self, cluster: Cluster, size: int) -> None:
        if os.getpid() != 1:
            raise BenchError("refusing to change a network that the benchmark did not create")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        _ip("link set lo up")
        self.machines = [Machine(cluster, number) for number in range(1, size + 1)]

    def cut_off(self, machine: Machine) -> None:
        """Silently drops all packets between this machine and the others. Clients still reach it."""
        _ip(*(f"rule add {rule}" for rule in self._rules(machine)))

    def heal(self, machine: Machine) -> None:
        _ip(*(f"rule delete {rule}" for rule in self._rules(machine)))

    def _rules(self, machine: Machine) -> list[str]:
        pairs = [(machine.host, other.host) for other in self.machines if other is not machine]
        return [f"from {a} to {b} blackhole" for pair in pairs for a, b in (pair, pair[::-1])]
