"""The part of the handoff comparison in which the app has a handoff route. See `room_app.CooperativeApp`."""

# The modules that this one calls have no annotations.
# mypy: allow-untyped-calls

import asyncio
import statistics
import time
from argparse import Namespace
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple

from . import BenchError, report
from .balancers import Deployment, HAProxy, Ringpost
from .cluster import TIMEOUT_SECONDS, Cluster
from .proxies import choose
from .results import Case, Results
from .room_app import HANDOFF_PATH
from .room_clients import Players
from .systems import System

SECTION = "deploys"
SYSTEMS: dict[str, type[Ringpost | HAProxy]] = {"ringpost": Ringpost, "haproxy": HAProxy}
# The time budget, which may reduce `--runs`.
MINUTES = 1.5
# A key is idle after a minute. The rest is for the node to notice, and to move it.
IDLE_SECONDS = 70
# The rooms that stay connected meanwhile. Nobody in them may be disconnected.
CONNECTED_ROOMS = 20

Figures = dict[str, object]
Scenario = Callable[[Deployment, Namespace], Figures]


class Room(NamedTuple):
    """The app that has a room at the end of a run, and how many acknowledged updates it lacks."""

    app: bytes
    lost: int


def _read_rooms(cluster: Cluster, players: Players) -> dict[str, Room]:
    rooms = {}
    host, port = cluster.nodes[0]
    with closing(HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)) as connection:
        for room, acknowledged in players.acknowledged.items():
            connection.request("GET", f"/updates?key={room}")
            with connection.getresponse() as response:
                if response.status != 200:
                    raise BenchError(f"a request for a room's updates got {response.status}")
                lost = acknowledged.difference(response.read().split())
                rooms[room] = Room(response.headers["App"].encode(), len(lost))
    return rooms


def deploy_in_memory(deployment: Deployment, options: Namespace) -> Figures:
    def deploy() -> None:
        for app in list(deployment.apps):
            time.sleep(options.warmup / 2)
            deployment.stop([app])
            deployment.start([app])

    deployment.add(2)
    players = Players(deployment.cluster, options.rooms)
    asyncio.run(players.run(deploy))
    if len(players.pauses) < options.rooms:
        raise BenchError("some rooms never moved, although every instance was replaced")
    rooms = _read_rooms(deployment.cluster, players).values()
    return {
        "survived": sum(not room.lost for room in rooms) / len(rooms) * 100,
        "median": statistics.median(players.pauses) * 1000,
        "worst": max(players.pauses) * 1000,
        "faults": {"lost": sum(room.lost for room in rooms)},
    }


def deploy_saved(deployment: Deployment, options: Namespace) -> Figures:
    return deploy_in_memory(deployment, options)


def stop_busy_node(deployment: Deployment, options: Namespace) -> Figures:
    figures: Figures = {}

    def replace() -> None:
        [old] = deployment.apps
        deployment.add(1)
        time.sleep(options.warmup)
        deployment.balancer.drain([old])
        start = time.monotonic()
        deployment.cluster.stop([deployment.apps.pop(old)])
        figures["seconds"] = time.monotonic() - start
        deployment.balancer.route(deployment.apps)

    players = Players(deployment.cluster, options.busy_rooms)
    asyncio.run(players.run(replace))
    lost = sum(room.lost for room in _read_rooms(deployment.cluster, players).values())
    return figures | {"lost": lost, "faults": {"lost": lost}}


def idle_rooms(deployment: Deployment, options: Namespace) -> Figures:
    def scale_out() -> None:
        deployment.add(1)
        time.sleep(IDLE_SECONDS)

    deployment.add(2)
    players = Players(deployment.cluster, CONNECTED_ROOMS)
    idle = [f"idle{index}" for index in range(options.rooms)]
    asyncio.run(asyncio.wait_for(players.visit_once(idle), TIMEOUT_SECONDS))
    asyncio.run(players.run(scale_out))
    old_apps = set().union(*players.apps.values())
    rooms = _read_rooms(deployment.cluster, players)
    return {
        "moved": sum(rooms[room].app not in old_apps and not rooms[room].lost for room in idle) / len(idle) * 100,
        "disconnected": len(players.disconnected),
        "faults": {"lost": sum(room.lost for room in rooms.values()), "disconnected": len(players.disconnected)},
    }


# Table rows, as (title, scenario, result key).
ROWS: list[tuple[str, Scenario, str]] = [
    ("In-memory rooms that survive a rolling deploy, %", deploy_in_memory, "survived"),
    ("Moved room unavailable, saved: median, ms", deploy_saved, "median"),
    ("Moved room unavailable, saved: worst, ms", deploy_saved, "worst"),
    ("Moved room unavailable, 10 KiB of state: median, ms", deploy_in_memory, "median"),
    ("Moved room unavailable, 10 KiB of state: worst, ms", deploy_in_memory, "worst"),
    ("Instance with {busy_rooms:,} busy rooms: time to stop, s", stop_busy_node, "seconds"),
    ("Instance with {busy_rooms:,} busy rooms: updates lost", stop_busy_node, "lost"),
    ("Fourth instance added: idle rooms that reach it, %", idle_rooms, "moved"),
    ("Fourth instance added: clients disconnected", idle_rooms, "disconnected"),
]


def _case(product: type[Ringpost | HAProxy], scenario: Scenario) -> Case:
    def measurement(cluster: Cluster, options: Namespace) -> Figures:
        balancer = product(cluster)
        if isinstance(balancer, Ringpost):
            balancer.flags = [f"--handoff-path={HANDOFF_PATH}"]
        mode = "saved" if scenario is deploy_saved else "in-memory"
        return scenario(Deployment(cluster, balancer, 1, [mode]), options)

    measurement.__name__ = scenario.__name__
    return Case(System(product.program.name, "rooms", lambda _: None, (product.program,)), 0, measurement)


def measure(options: Namespace) -> tuple[Results, list[str]]:
    """Returns the results, and the paragraphs that report them."""
    results = Results()
    names = [name for name in options.systems or () if name in SYSTEMS]
    if options.systems and not names:
        return results, ["The app with a handoff route was skipped: only Ringpost and HAProxy are measured."]
    products, skipped = choose(SYSTEMS, names)
    cases = {(scenario, product): _case(product, scenario) for _, scenario, _ in ROWS for product in products}

    # Idle rooms only wait, so they run once, in the background. The other cases are timed, and take turns.
    waiting = [cases[idle_rooms, product] for product in products]
    budget = Namespace(**vars(options) | {"minutes": min(options.minutes, MINUTES)})
    with ThreadPoolExecutor(len(waiting)) as pool:
        background = pool.map(lambda case: results.run(case, options), waiting)
        results.run_rounds([case for case in cases.values() if case not in waiting], budget)
        list(background)

    def cell(scenario: Scenario, product: type[Ringpost | HAProxy], figure: str) -> str:
        if product is HAProxy and scenario is deploy_in_memory and figure != "survived":
            return "carries no state"
        return str(report.cell(results.spread(cases[scenario, product], figure)))

    rows = [
        [title.format(busy_rooms=options.busy_rooms), *(cell(scenario, product, figure) for product in products)]
        for title, scenario, figure in ROWS
    ]
    programs = [product.program for product in products]
    notes = [
        "- Ringpost ran with `--handoff-path`. Rooms exist only in memory, with 10 KiB of state each, except in the"
        " *saved* rows. There, the app writes a local file when it is asked to let go, or on SIGTERM.",
        "- A room is unavailable from the close of its socket until another instance accepts its client, which"
        " reconnects at once, during a rolling deploy of three instances.",
        "- The fourth instance's share is about a quarter of the rooms. Those rows are from a single run.",
    ]
    table = report.table(["App with a handoff route", *(program.name for program in programs)], rows)
    return results, [table, "\n".join(notes + report.conditions(results, programs, options) + skipped)]
