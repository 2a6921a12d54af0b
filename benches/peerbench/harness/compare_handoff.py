"""Compares what scaling, deploys and failures cost a stateful app behind `ringpost proxy`, nginx and HAProxy."""

import asyncio
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

from . import BenchError, compare_deploys, compare_failures, machine, report
from .balancers import BALANCERS, Deployment, Direct, HAProxy, Nginx, Ringpost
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
    lost = len(clients.missing_from(deployment.store))
    return {
        "acknowledged": sum(map(len, clients.acknowledged.values())),
        "lost": lost,
        "moved": sum(len(apps) > 1 for apps in clients.apps.values()) / options.rooms * 100,
        "disconnected": len(clients.disconnected) / len(clients.awake) * 100,
        "pause": clients.longest_pause,
        "faults": {"lost": lost},
    }


def add_node(cluster, options):
    return _under_load(cluster, options, lambda: cluster.deployment.add(1))


def add_node_and_rebalance(cluster, options):
    figures = add_node(cluster, options)
    if not figures["moved"]:
        raise BenchError("no room moved to the new node, so none could have lost an update")
    return figures


def rolling_deploy(cluster, options):
    deployment = cluster.deployment

    def restart(app):
        deployment.stop([app])
        deployment.start([app])

    return _under_load(cluster, options, *(partial(restart, app) for app in deployment.apps))


def deploy_app_that_saves_on_exit(cluster, options):
    return rolling_deploy(cluster, options)


def scale_out_and_in(cluster, options):
    deployment = cluster.deployment
    return _under_load(cluster, options, lambda: deployment.add(6), lambda: deployment.stop([*deployment.apps][2:]))


def move_with_sleeping_clients(cluster, options):
    """A node joins, and then another stops."""
    deployment = cluster.deployment
    steps = (lambda: deployment.add(1), lambda: deployment.stop([*deployment.apps][:1]))
    return _under_load(cluster, options, *steps, one_sleeps=True)


def kill_node(cluster, options, victims=machine.with_descendants):
    # A crash loses the unsaved updates behind any proxy, so they are not a fault.
    return _under_load(cluster, options, lambda: cluster.deployment.kill(victims)) | {"faults": {}}


def kill_app(cluster, options):
    return kill_node(cluster, options, lambda pid: machine.with_descendants(pid)[-1:])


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
        return cluster.resident_bytes()

    deployment = cluster.deployment
    before, after = bytes_after([0] * WARMUP_REQUESTS), bytes_after(range(options.holds))
    return {"mb": (after - before) / 1e6, "faults": {"holds missing": options.holds - deployment.balancer.holds()}}


# Table rows, as (title, measurement, apps at the start, result key).
ROWS = [
    ("Updates lost: fourth node added", add_node, 3, "lost"),
    ("Updates lost: fourth node added, with `--rebalance`", add_node_and_rebalance, 3, "lost"),
    ("Updates lost: rolling deploy", rolling_deploy, 3, "lost"),
    ("Updates lost: rolling deploy, saving only on SIGTERM", deploy_app_that_saves_on_exit, 3, "lost"),
    ("Updates lost: 2 to 8 to 2 nodes", scale_out_and_in, 2, "lost"),
    ("Clients disconnected by a new node, %", add_node, 3, "disconnected"),
    ("Longest pause of a moved room while one client sleeps, s", move_with_sleeping_clients, 3, "pause"),
    ("App killed: time until its keys are served, s", kill_app, 3, "pause"),
    ("Node killed: time until its keys are served, s", kill_node, 3, "pause"),
    ("Memory for {holds:,} idle holds, MB", idle_holds, 1, "mb"),
]
# The cells that have no measurement, and their text.
OMITTED = {
    (add_node_and_rebalance, Nginx): "no such option",
    (add_node_and_rebalance, HAProxy): "no such option",
    (idle_holds, Nginx): "no table",
}


def add_options(parser):
    parser.set_defaults(runs=3, minutes=8.75, warmup=2, seconds=8)
    parser.add_argument("--systems", nargs="+", choices=BALANCERS, help="systems to measure")
    parser.add_argument("--rooms", type=int, default=120, help="number of rooms, with two clients each")
    parser.add_argument("--holds", type=int, default=100_000, help="number of idle holds, up to the default")
    parser.add_argument("--busy-rooms", type=int, default=2000, help="number of rooms on the node whose stop is timed")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--only-failures", action="store_true", help="run only the partition and the lost machine")
    only.add_argument("--only-deploys", action="store_true", help="run only the app with a handoff route")


def _rebalance_flags(options: Namespace) -> list[str]:
    # Short enough that all rooms move, and are served again, before the run ends.
    period = f"{options.seconds / 2 * 1000:.0f}ms".replace("000ms", "s")
    return ["--handoff-delay=3s", f"--rebalance={period}"]


def _case(product, measurement, size, options):
    def start(cluster):
        balancer = product(cluster)
        if measurement is add_node_and_rebalance:
            balancer.flags = _rebalance_flags(options)
        app_arguments = ["on-exit"] if measurement is deploy_app_that_saves_on_exit else []
        cluster.deployment = Deployment(cluster, balancer, size, app_arguments)

    programs = () if product is Direct else (product.program,)
    return Case(System(programs[0].name if programs else "No proxy", "rooms", start, programs), 0, measurement)


def main(options):
    start = time.monotonic()
    if options.only_deploys or options.only_failures:
        part = compare_deploys if options.only_deploys else compare_failures
        results, paragraphs = part.measure(options)
        report.publish(options, part.SECTION, paragraphs)
        results.check()
        return

    parts = {part.SECTION: part.measure(options) for part in (compare_deploys, compare_failures)}

    products, skipped = choose(BALANCERS, options.systems)
    cases = {
        (measurement, product): _case(product, measurement, size, options)
        for _, measurement, size, _ in ROWS
        for product in products
        if (measurement, product) not in OMITTED
    }
    control = _case(Direct, rolling_deploy, 1, options)
    # Creating holds takes all the CPU that it can get, so it runs alone, and only once.
    busy = [case for case in cases.values() if case.measurement is idle_holds]
    results = Results()
    for case in busy:
        results.run(case, options)
    remaining = Namespace(**vars(options) | {"minutes": options.minutes - (time.monotonic() - start) / 60})
    results.run_rounds([control, *(case for case in cases.values() if case not in busy)], remaining, AT_ONCE)

    def cell(case, figure):
        return report.cell(results.spread(case, figure))

    def row(title, measurement, figure):
        keys = [(measurement, product) for product in products]
        return [title.format(holds=options.holds), *(OMITTED.get(key) or cell(cases[key], figure) for key in keys)]

    rows = [row(title, measurement, figure) for title, measurement, _, figure in ROWS]
    programs = [product.program for product in products]
    moved = [f"{product.program.name} {cell(cases[add_node, product], 'moved')}" for product in products]
    if rebalanced := cases.get((add_node_and_rebalance, Ringpost)):
        moved.append(f"Ringpost with `--rebalance` {cell(rebalanced, 'moved')}")
    flags = " ".join(_rebalance_flags(options))
    notes = [
        f"- Ringpost ran the app as its command, with default settings, except for `{flags}` in one row.",
        f"- Rooms that reached the fourth node, %: {', '.join(moved)}.",
        f"- Control: the app alone lost {cell(control, 'lost')} of {cell(control, 'acknowledged')} updates.",
        "- Updates that a killed app had not saved are lost behind any proxy, and are not counted.",
    ]
    table = report.table(["Stateful app", *(program.name for program in programs)], rows)
    notes += report.conditions(results, programs, options) + skipped
    # Sections within this one, so that an `--only-` option can replace each.
    inner = [report.section(name, "\n\n".join(paragraphs)) for name, (_, paragraphs) in parts.items()]
    report.publish(options, "handoff", [table, "\n".join(notes), *inner])
    results.check()
    for part_results, _ in parts.values():
        part_results.check()
    if control in results.problems:
        raise BenchError("the control failed, so the other results mean nothing")
