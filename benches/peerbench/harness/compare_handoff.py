"""Compares what scaling and deploys cost a stateful app behind `ringpost proxy`, nginx and HAProxy."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

from . import BenchError, machine, report, room_app
from .balancers import BALANCERS, Direct, Nginx, Ringpost
from .cluster import TIMEOUT_SECONDS
from .proxies import choose
from .results import Case, Results
from .room_clients import Clients
from .systems import System

# The scenarios mostly wait, so this many run at a time.
AT_ONCE = 5
# The connections that create holds, and the requests with which they first warm up the proxy.
HOLD_CONNECTIONS = 8
WARMUP_REQUESTS = 1000


class Deployment:
    """The apps of one run, and the proxy in front of them."""

    def __init__(self, cluster, balancer, size):
        self.cluster = cluster
        self.balancer = balancer
        self.store = cluster.folder / "store"
        self.store.mkdir()
        # The process of each running app, by address.
        self.apps = {}
        self.add(size)

    def add(self, count):
        return self.start([self.cluster.new_address() for _ in range(count)])

    def start(self, apps):
        for app in apps:
            self.apps[app] = self.cluster.start_server(sys.executable, "-I", room_app.__file__, *app, self.store)
        for app in apps:
            self.cluster.wait_for_listener(app)
        self.balancer.route(self.apps)
        return apps

    def stop(self, apps):
        self.balancer.drain(apps)
        self.cluster.stop([self.apps.pop(app) for app in apps])
        if self.apps:
            self.balancer.route(self.apps)

    def kill(self, app):
        """Nobody tells the proxy, or the clients."""
        self.cluster.kill([*self.balancer.sidecars.pop(app, []), self.apps.pop(app)])


def _under_load(cluster, options, *steps, one_sleeps=False):
    """Runs the steps `--seconds` apart, and then compares the store with what was acknowledged."""

    def change():
        time.sleep(options.warmup)
        for step in steps:
            step()
            time.sleep(options.seconds)

    deployment = cluster.deployment
    clients = Clients(cluster, options.rooms, one_sleeps)
    asyncio.run(clients.run(change))
    cluster.stop(list(deployment.apps.values()))
    saved = {room: room_app.load(deployment.store, room) for room in clients.rooms}
    lost = sum(len(updates.difference(saved[room])) for room, updates in clients.acknowledged.items())
    return {
        "acknowledged": sum(map(len, clients.acknowledged.values())),
        "lost": lost,
        "moved": sum(len(apps) > 1 for apps in clients.apps.values()) / options.rooms * 100,
        "disconnected": len(clients.disconnected) / len(clients.awake) * 100,
        "pause": clients.longest_pause,
        "faults": {"lost": lost},
    }


def add_node(cluster, options):
    figures = _under_load(cluster, options, lambda: cluster.deployment.add(1))
    if isinstance(cluster.deployment.balancer, Ringpost) and not figures["moved"]:
        raise BenchError("no room moved to the new node, so none could have lost an update")
    return figures


def rolling_deploy(cluster, options):
    deployment = cluster.deployment

    def restart(app):
        deployment.stop([app])
        deployment.start([app])

    return _under_load(cluster, options, *(partial(restart, app) for app in deployment.apps))


def scale_out_and_in(cluster, options):
    deployment = cluster.deployment
    return _under_load(cluster, options, lambda: deployment.add(6), lambda: deployment.stop([*deployment.apps][2:]))


def add_node_without_rebalancing(cluster, options):
    return _under_load(cluster, options, lambda: cluster.deployment.add(1))


def move_with_sleeping_clients(cluster, options):
    """Rooms move for both reasons: a node joins, and then another stops."""
    deployment = cluster.deployment
    steps = (lambda: deployment.add(1), lambda: deployment.stop([*deployment.apps][:1]))
    return _under_load(cluster, options, *steps, one_sleeps=True)


def kill_node(cluster, options):
    deployment = cluster.deployment
    # A crash loses the unsaved updates behind any proxy, so they are not a fault.
    return _under_load(cluster, options, lambda: deployment.kill([*deployment.apps][-1])) | {"faults": {}}


def idle_holds(cluster, options):
    def request(keys):
        with closing(HTTPConnection(*cluster.nodes[0], timeout=TIMEOUT_SECONDS)) as connection:
            for key in keys:
                connection.request("GET", f"/?key=r{key}")
                with connection.getresponse() as response:
                    if response.status != 204:
                        raise BenchError(f"a request for a new key got {response.status}")

    def bytes_after(keys):
        with ThreadPoolExecutor(HOLD_CONNECTIONS) as pool:
            list(pool.map(request, (keys[first::HOLD_CONNECTIONS] for first in range(HOLD_CONNECTIONS))))
        return cluster.resident_bytes() - sum(machine.resident_bytes(app.pid) for app in deployment.apps.values())

    deployment = cluster.deployment
    before, after = bytes_after([0] * WARMUP_REQUESTS), bytes_after(range(options.holds))
    return {"mb": (after - before) / 1e6, "faults": {"holds missing": options.holds - deployment.balancer.holds()}}


# Table rows, as (title, measurement, apps at the start, whether Ringpost rebalances, result key).
ROWS = [
    ("Updates lost: fourth node added", add_node, 3, True, "lost"),
    ("Updates lost: rolling deploy", rolling_deploy, 3, True, "lost"),
    ("Updates lost: 2 to 8 to 2 nodes", scale_out_and_in, 2, True, "lost"),
    ("Clients disconnected by a new node, with `never`, %", add_node_without_rebalancing, 3, False, "disconnected"),
    ("Longest pause of a moved room while one client sleeps, s", move_with_sleeping_clients, 3, True, "pause"),
    ("Node killed: time until its keys are served, s", kill_node, 3, True, "pause"),
    ("Memory for {holds:,} idle holds, MB", idle_holds, 1, False, "mb"),
]


def add_options(parser):
    parser.set_defaults(runs=3, minutes=3, warmup=2, seconds=8)
    parser.add_argument("--systems", nargs="+", choices=BALANCERS, help="systems to measure")
    parser.add_argument("--rooms", type=int, default=120, help="number of rooms, with two clients each")
    parser.add_argument("--holds", type=int, default=100_000, help="number of idle holds, up to the default")


def _case(product, measurement, size, rebalance):
    def start(cluster):
        cluster.deployment = Deployment(cluster, product(cluster, rebalance), size)

    programs = () if product is Direct else (product.program,)
    return Case(System(programs[0].name if programs else "No proxy", "rooms", start, programs), 0, measurement)


def main(options):
    products, skipped = choose(BALANCERS, options.systems)
    # Short enough that all rooms move, and are served again, before the next step.
    rebalance = f"{options.seconds / 2 * 1000:.0f}ms".replace("000ms", "s")
    cases = {
        (measurement, product): _case(product, measurement, size, rebalance if rebalances else "never")
        for _, measurement, size, rebalances, _ in ROWS
        for product in products
        if (measurement, product) != (idle_holds, Nginx)
    }
    control = _case(Direct, rolling_deploy, 1, None)
    # Creating holds takes all the CPU that it can get, so it runs alone, and only once.
    busy = [case for case in cases.values() if case.measurement is idle_holds]
    results = Results()
    results.run_rounds([control, *(case for case in cases.values() if case not in busy)], options, AT_ONCE)
    for case in busy:
        results.run(case, options)

    def cell(case, figure):
        return report.cell(results.spread(case, figure)) if case else "no table"

    rows = [
        [title.format(holds=options.holds), *(cell(cases.get((measurement, product)), figure) for product in products)]
        for title, measurement, _, _, figure in ROWS
    ]
    programs = [product.program for product in products]
    moved = ", ".join(f"{product.program.name} {cell(cases[add_node, product], 'moved')}" for product in products)
    notes = [
        f"- Ringpost ran with `--rebalance {rebalance}`, so that rooms move during the run, except with `never`.",
        f"- Rooms that reached the fourth node, %: {moved}.",
        f"- Control: the app alone lost {cell(control, 'lost')} of {cell(control, 'acknowledged')} updates.",
        "- Updates that a killed app had not saved are lost behind any proxy, and are not counted.",
    ]
    table = report.table(["Stateful app", *(program.name for program in programs)], rows)
    report.publish(
        options, "handoff", [table, "\n".join(notes + report.conditions(results, programs, options) + skipped)]
    )
    results.check()
    if control in results.problems:
        raise BenchError("the control failed, so the other results mean nothing")
