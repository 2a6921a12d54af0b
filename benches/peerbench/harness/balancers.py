"""Puts `ringpost proxy`, nginx or HAProxy in front of stateful apps, as an operator would.

Each app is run by a Ringpost node, and clients connect to any of them. nginx and HAProxy are one
process in front of all apps. Each class keeps `cluster.nodes` up to date for the clients.
"""

import json
import re
import sys
from collections import defaultdict
from pathlib import Path
from subprocess import Popen

from . import machine, proxies, room_app
from .cluster import Address
from .systems import RINGPOST, get


class Direct:
    """No proxy at all, for the control. It also defines the interface. Apps are given by address."""

    def __init__(self, cluster):
        self.cluster = cluster

    def start(self, app: Address, command: list[object]) -> Popen[bytes]:
        """Starts an app, and returns the process that a platform would supervise."""
        self.cluster.unmeasured.append(self.cluster.start_server(*command))
        return self.cluster.unmeasured[-1]

    def route(self, apps):
        """Is called after apps have started or stopped, with those that now run."""
        self.cluster.nodes = list(apps)

    def drain(self, apps):
        """Is called before these apps stop."""


class Ringpost(Direct):
    """Runs each app as the command of a node, with the default settings unless `flags` is changed."""

    program = RINGPOST

    def __init__(self, cluster):
        super().__init__(cluster)
        self.flags = []
        # A node that restarts keeps its addresses, and therefore its name.
        self.addresses = defaultdict(lambda: proxies.NodeAddresses(*(cluster.new_address() for _ in range(3))))
        # The apps in the ring, which are a new node's seeds.
        self.serving = []

    def start(self, app: Address, command: list[object]) -> Popen[bytes]:
        seeds = [self.addresses[other].peer for other in self.serving]
        self.serving = self.serving or [app]
        return proxies.start_ringpost(self.cluster, self.addresses[app], app, seeds, [*self.flags, "--", *command])

    def route(self, apps):
        for app in apps:
            proxies.wait_for_ring(self.cluster, self.addresses[app].admin, lambda members: members == len(apps))
        self.serving = list(apps)
        self.cluster.nodes = [self.addresses[app].client for app in apps]

    def drain(self, apps):
        leaving = [self.addresses[app].client for app in apps]
        self.cluster.nodes = [node for node in self.cluster.nodes if node not in leaving]

    def holds(self):
        return sum(json.loads(get(node.admin, "/v1/cluster"))["holds"] for node in self.addresses.values())


class Nginx(Direct):
    """Hashes consistently, and is reloaded after each change. Until then, it skips apps that refuse it."""

    program = proxies.Nginx.program

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.nodes = [cluster.new_address()]
        self.nginx = proxies.Nginx(cluster, tls=False)

    def route(self, apps):
        old = self._workers() if self.nginx.entry else set()
        self.nginx.route(apps)
        self.cluster.wait_until(
            "nginx has loaded its configuration", lambda: (new := self._workers()) and not new & old
        )

    def _workers(self):
        """Returns the workers that accept connections. Those from before a reload only keep theirs open."""
        pids = machine.with_children(self.nginx.entry.pid)[1:]
        return {pid for pid in pids if b"shutting down" not in Path(f"/proc/{pid}/cmdline").read_bytes()}


class HAProxy(Direct):
    """Hashes new keys, and then sticks to that app. Changes use the runtime API, which keeps the table."""

    program = proxies.HAProxy.program

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.nodes = [cluster.new_address()]
        self.api = cluster.new_address()
        self.known = set()
        sticky = f"""
                stick-table type string len 32 size 1m
                stick on url_param(key)
            global
                stats socket ipv4@{self.api} level admin
        """
        proxies.start_haproxy(cluster, cluster.nodes[0], sticky)
        cluster.wait_for_listener(self.api)

    def route(self, apps):
        for app in apps:
            if app not in self.known:
                # The ID places a server on the hash ring.
                flags = f"id {len(self.known) + 1} {proxies.HAPROXY_SERVER_FLAGS}"
                self._call(f"add server proxy/{app.host} {app} {flags}")
                self._call(f"enable health proxy/{app.host}")
                self.known.add(app)
        # One call, so that no key is placed while only some of the new apps are ready.
        states = {app: "ready" if app in apps else "maint" for app in self.known}
        self._call(";".join(f"set server proxy/{app.host} state {state}" for app, state in states.items()))

    def drain(self, apps):
        self._call(";".join(f"set server proxy/{app.host} state drain" for app in apps))

    def holds(self):
        return int(re.search(r"used:\s*(\d+)", self._call("show table"))[1])

    def _call(self, command):
        with self.api.connect() as connection:
            connection.sendall(f"{command}\n".encode())
            with connection.makefile() as reply:
                return reply.read()


class Deployment:
    """The apps of one run, and the proxy in front of them."""

    def __init__(self, cluster, balancer, size, app_arguments):
        self.cluster = cluster
        self.balancer = balancer
        self.store = cluster.folder / "store"
        self.store.mkdir()
        self.app_arguments = [self.store, *app_arguments]
        # The process of each running app, or of the `ringpost proxy` that runs it, by address.
        self.apps = {}
        self.add(size)

    def add(self, count):
        return self.start([self.cluster.new_address() for _ in range(count)])

    def start(self, apps):
        for app in apps:
            command = [sys.executable, "-I", room_app.__file__, *app, *self.app_arguments]
            self.apps[app] = self.balancer.start(app, command)
        for app in apps:
            self.cluster.wait_for_listener(app)
        self.balancer.route(self.apps)
        return apps

    def stop(self, apps):
        self.balancer.drain(apps)
        self.cluster.stop([self.apps.pop(app) for app in apps])
        if self.apps:
            self.balancer.route(self.apps)

    def kill(self, victims):
        """Kills processes of the last instance. Nobody tells the proxy, or the clients."""
        self.cluster.kill([self.apps.popitem()[1]], victims)


BALANCERS = {"ringpost": Ringpost, "nginx": Nginx, "haproxy": HAProxy}
