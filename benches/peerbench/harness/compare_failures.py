"""The part of the handoff comparison in which a machine is cut off, or vanishes. See failures.py."""

# The modules that this one calls have no annotations.
# mypy: allow-untyped-calls

import json
import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from . import BenchError, failures, log, network, report
from .cluster import Cluster
from .proxies import choose
from .results import Case, Results
from .room_clients import PATIENCE_SECONDS
from .systems import System

SECTION = "failures"
# The time budget, which may reduce `--runs`.
MINUTES = 2.5
# For a run that hangs, in addition to `--warmup` and `--seconds`.
TIMEOUT_SECONDS = 180

# Table rows, as (title, scenario, result key).
ROWS = [
    ("Partition: updates lost", "partition", "lost"),
    ("Partition: rooms on two instances at once, %", "partition", "split"),
    ("Partition: rooms unavailable for over 5 s, %", "partition", "unavailable"),
    ("Partition: longest time that a room was unavailable, s", "partition", "outage"),
    ("Machine lost: updates lost that its app had not saved", "lost_machine", "unsaved"),
    ("Machine lost: other updates lost", "lost_machine", "lost"),
    ("Machine lost: rooms on two instances at once, %", "lost_machine", "split"),
    ("Machine lost: rooms unavailable for over 5 s, %", "lost_machine", "unavailable"),
    ("Machine lost: longest time that a room was unavailable, s", "lost_machine", "outage"),
]


def _case(name: str, scenario: str) -> Case:
    def measurement(cluster: Cluster, options: Namespace) -> dict[str, object]:
        settings = {key: vars(options)[key] for key in ("warmup", "seconds", "rooms")} | {"folder": str(cluster.folder)}
        command = [*network.ISOLATE, sys.executable, "-m", failures.__name__, name, scenario, json.dumps(settings)]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
        timeout = TIMEOUT_SECONDS + options.warmup + options.seconds
        try:
            run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=timeout, check=False)
        except subprocess.TimeoutExpired:
            raise BenchError(f"timed out after {timeout:.0f} s") from None
        if run.returncode:
            raise BenchError(run.stderr or f"the run exited with {run.returncode}")
        figures = json.loads(run.stdout)
        split = round(figures["split"] / 100 * options.rooms)
        return {**figures, "faults": {"lost": figures["lost"], "rooms on two instances": split}}

    measurement.__name__ = scenario
    program = failures.SYSTEMS[name].program
    return Case(System(program.name, "rooms", lambda _: None, (program,)), 0, measurement)


def measure(options: Namespace) -> tuple[Results, list[str]]:
    """Returns the results, and the paragraphs that report them."""
    results = Results()
    names = [name for name in options.systems or () if name in failures.SYSTEMS]
    if options.systems and not names:
        return results, ["Partitions and lost machines were skipped: only Ringpost and HAProxy are measured."]
    products, skipped = choose(failures.SYSTEMS, names)
    if not network.is_available():
        reason = "they need `unshare`, `nsenter`, `ip`, and permission to create user namespaces"
        if options.only_failures or os.environ.get("RINGPOST_INSIST") == "1":
            raise BenchError(f"cannot measure partitions and lost machines: {reason}")
        log(note := f"Partitions and lost machines were skipped: {reason}.")
        return results, [note]

    names = [name for name, product in failures.SYSTEMS.items() if product in products]
    cases = {(scenario, name): _case(name, scenario) for scenario in failures.SCENARIOS for name in names}
    budget = Namespace(**vars(options) | {"minutes": min(options.minutes, MINUTES)})
    results.run_rounds(cases.values(), budget, len(cases))

    rows = [
        [title, *(report.cell(results.spread(cases[scenario, name], figure)) for name in names)]
        for title, scenario, figure in ROWS
    ]
    programs = [failures.SYSTEMS[name].program for name in names]
    notes = [
        f"- One of three machines is cut off from the others for {failures.FAILURE_SECONDS} s, or vanishes."
        " In the partition, clients and the store remain reachable from both sides.",
        "- Ringpost ran with its default failover. HAProxy ran on two of the machines, including the one that"
        " failed, with a shared stick table and a health check every second.",
        "- A room is unavailable from one acknowledgment to the next, which is up to 1 s without a failure."
        f" Clients reconnect after {PATIENCE_SECONDS} s without an answer.",
    ]
    table = report.table(["Network failures", *(program.name for program in programs)], rows)
    return results, [table, "\n".join(notes + report.conditions(results, programs, options) + skipped)]
