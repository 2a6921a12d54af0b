"""One run of a partition or a lost machine. compare_failures.py starts it in namespaces of its own.

Usage: python3 -m harness.failures SYSTEM SCENARIO OPTIONS_AS_JSON. It prints the figures as JSON.

Three machines each run an app, and the last one fails. All of them keep their access to the store.
"""

# The modules that this one calls have no annotations.
# mypy: allow-untyped-calls

import asyncio
import csv
import json
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from subprocess import Popen
from tempfile import mkdtemp

from . import BenchError, proxies, room_app
from .cluster import Address, Cluster
from .machine import with_descendants
from .network import SUBNET, Machine, Network
from .room_clients import Clients
from .systems import RINGPOST, Program, get

MACHINES = 3
# Longer than either system needs to give up on a machine.
FAILURE_SECONDS = 20
# Nothing else listens in the namespaces, so the ports are fixed.
CLIENT_PORT, PEER_PORT, ADMIN_PORT, APP_PORT = 7001, 7101, 7201, 8000

Figures = dict[str, float]


class Deployment:
    """The machines of one run, and what runs on them."""

    program: Program

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.store = cluster.folder / "store"
        self.store.mkdir()
        self.network = Network(cluster, MACHINES)
        self.machines = self.network.machines
        self.victim = self.machines[-1]
        self.processes: dict[Machine, list[Popen[bytes]]] = {machine: [] for machine in self.machines}
        # The processes that save the rooms on SIGTERM.
        self.apps: list[Popen[bytes]] = []
        self.admins: dict[Machine, Address] = {}
        for machine in self.machines:
            self.start(machine)
        cluster.nodes = [Address(machine.host, CLIENT_PORT) for machine in self.admins]
        self.wait_until_whole()

    def start(self, machine: Machine) -> None:
        raise NotImplementedError

    def apps_in_use(self, admin: Address) -> int:
        """Returns the number of apps to which a proxy would send rooms."""
        raise NotImplementedError

    def app_command(self, app: Address) -> list[object]:
        return [sys.executable, "-I", room_app.__file__, *app, self.store]

    def wait_until_whole(self) -> None:
        self.cluster.wait_until(
            "every proxy uses every app",
            lambda: all(self.apps_in_use(admin) == MACHINES for admin in self.admins.values()),
        )

    def wait_out_failure(self) -> None:
        time.sleep(FAILURE_SECONDS)
        admin = self.admins[self.machines[0]]
        self.cluster.wait_until("the failure is detected", lambda: self.apps_in_use(admin) == MACHINES - 1)


class Ringpost(Deployment):
    """A node on each machine runs its app."""

    program = RINGPOST

    def start(self, machine: Machine) -> None:
        node = proxies.NodeAddresses(*(Address(machine.host, port) for port in (CLIENT_PORT, PEER_PORT, ADMIN_PORT)))
        app = Address("127.0.0.1", APP_PORT)
        seeds = [Address(seed.host, PEER_PORT) for seed in self.machines]
        # On loopback, both are the default. All clients share an address, and HAProxy does not limit it.
        flags = ["--insecure-peers", f"--exempt-networks={SUBNET}", "--", *self.app_command(app)]
        self.apps.append(proxies.start_ringpost(self.cluster, node, app, seeds, flags, machine.launcher))
        self.processes[machine].append(self.apps[-1])
        self.admins[machine] = node.admin

    def apps_in_use(self, admin: Address) -> int:
        get(admin, "/readyz")
        return sum(member["in_ring"] for member in json.loads(get(admin, "/v1/cluster"))["members"])


class HAProxy(Deployment):
    """The first and the last machine also run HAProxy. The two share a stick table, and hash new keys alike."""

    program = proxies.HAProxy.program

    def start(self, machine: Machine) -> None:
        app = Address(machine.host, APP_PORT)
        self.apps.append(self.cluster.start_server(*machine.launcher, *self.app_command(app)))
        self.processes[machine].append(self.apps[-1])
        self.cluster.wait_for_listener(app)
        if machine is self.victim:
            # Only now, so that no app fails its first check.
            balancers = [self.machines[0], self.victim]
            for balancer in balancers:
                self._start_balancer(balancer, balancers)

    def _start_balancer(self, machine: Machine, balancers: list[Machine]) -> None:
        self.admins[machine] = Address(machine.host, ADMIN_PORT)
        lines = [
            "option httpchk",
            # A redispatch after 1 s, before the client gives up.
            "timeout connect 1s",
            "stick-table type string len 32 size 1m peers balancers",
            "stick on url_param(key)",
            f"default-server {proxies.HAPROXY_SERVER_FLAGS} fall 2 on-marked-down shutdown-sessions",
            *(f"server {each.name} {each.host}:{APP_PORT}" for each in self.machines),
            "peers balancers",
            *(f"peer {each.name} {each.host}:{PEER_PORT}" for each in balancers),
            "listen admin",
            f"bind {self.admins[machine]}",
            "mode http",
            "stats uri /",
        ]
        bind, config = Address(machine.host, CLIENT_PORT), "\n".join(lines)
        process = proxies.start_haproxy(self.cluster, bind, config, "-L", machine.name, launcher=machine.launcher)
        self.processes[machine].append(process)

    def apps_in_use(self, admin: Address) -> int:
        rows = csv.DictReader(get(admin, "/;csv").decode().splitlines())
        return sum(row["svname"].startswith("machine") and row["status"].startswith("UP") for row in rows)


def _under_load(deployment: Deployment, clients: Clients, options: Namespace, fail: Callable[[], None]) -> Figures:
    def change() -> None:
        time.sleep(options.warmup)
        fail()

    asyncio.run(clients.run(change))
    deployment.cluster.stop([app for app in deployment.apps if app.poll() is None])
    return {
        "lost": len(clients.missing_from(deployment.store)),
        "split": sum(room_app.was_split(deployment.store, room) for room in clients.rooms) / options.rooms * 100,
        "outage": max(clients.longest_gaps.values()),
        "unavailable": sum(gap > 5 for gap in clients.longest_gaps.values()) / options.rooms * 100,
    }


def partition(deployment: Deployment, clients: Clients, options: Namespace) -> Figures:
    def fail() -> None:
        deployment.network.cut_off(deployment.victim)
        deployment.wait_out_failure()
        deployment.network.heal(deployment.victim)
        deployment.wait_until_whole()
        time.sleep(options.seconds / 2)

    return _under_load(deployment, clients, options, fail)


def lost_machine(deployment: Deployment, clients: Clients, options: Namespace) -> Figures:
    unsaved: set[bytes] = set()

    def fail() -> None:
        processes = deployment.processes[deployment.victim]
        # Clients know an app by its process ID.
        apps = {b"%d" % pid for process in processes for pid in with_descendants(process.pid)}
        deployment.victim.unplug()
        deployment.cluster.kill(processes)
        # No other app has these rooms yet, so the store is as the victim left it.
        rooms = [room for room in clients.rooms if clients.apps[room] & apps]
        saved = {room: room_app.load(deployment.store, room) for room in rooms}
        deployment.wait_out_failure()
        unsaved.update(
            update
            for room in rooms
            for update in clients.acknowledged[room].copy().difference(saved[room])
            if clients.acknowledged_by[update] in apps
        )

    figures = _under_load(deployment, clients, options, fail)
    return figures | {"unsaved": len(unsaved), "lost": len(clients.missing_from(deployment.store) - unsaved)}


SYSTEMS = {"ringpost": Ringpost, "haproxy": HAProxy}
SCENARIOS = {"partition": partition, "lost_machine": lost_machine}


def main(system: str, scenario: str, options_as_json: str) -> None:
    options = Namespace(**json.loads(options_as_json))
    # The kernel ends the processes, and the caller removes the files.
    cluster = Cluster("rooms", 0, Path(mkdtemp(dir=options.folder)))
    try:
        deployment = SYSTEMS[system](cluster)
        clients = Clients(cluster, options.rooms, one_sleeps=False, gives_up=True)
        print(json.dumps(SCENARIOS[scenario](deployment, clients, options)))
    except BenchError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
