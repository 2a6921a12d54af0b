"""Runs measurements in interleaved rounds, and records the results of every run."""

import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from . import BenchError, log
from .cluster import running
from .systems import System


class Case(NamedTuple):
    """One measurement of one system."""

    system: System
    nodes: int
    measurement: Callable

    def __str__(self):
        nodes = f"{self.nodes} nodes, " if self.nodes > 1 else ""
        return f"{self.system.label}, {nodes}{self.measurement.__name__.replace('_', ' ')}"


class Spread(NamedTuple):
    """The median and range of one result across all runs."""

    median: float
    low: float
    high: float


class Results:
    """All results so far. Runs are never retried or discarded, and any failures are recorded in `problems`."""

    def __init__(self):
        self.rounds = 0
        self.runs = defaultdict(list)
        self.problems = defaultdict(list)

    def run_rounds(self, cases, options, at_once=1):
        """Runs every case once per round, so that a temporary slowdown does not penalize a single system."""
        start = time.monotonic()
        while self.rounds < options.runs:
            self.rounds += 1
            log(f"round {self.rounds} of {options.runs}")
            # Only the main thread can be interrupted, so use no others unless they are needed.
            with ThreadPoolExecutor(at_once) as pool:
                list((pool.map if at_once > 1 else map)(lambda case: self.run(case, options), cases))
            with_next_round = (time.monotonic() - start) / self.rounds * (self.rounds + 1)
            if with_next_round > options.minutes * 60:
                break

    def run(self, case, options):
        start = time.monotonic()
        try:
            with running(case.system, case.nodes) as cluster:
                self.record(case, case.measurement(cluster, options))
        except (BenchError, ConnectionError, TimeoutError) as error:
            log(error)
            self.problems[case].append(str(error).splitlines()[0])
        log(f"  {case}: took {time.monotonic() - start:.1f} s")

    def record(self, case, figures):
        self.runs[case].append(figures)
        if faults := [f"{count:,} {kind}" for kind, count in figures["faults"].items() if count]:
            self.problems[case].append(", ".join(faults))

    def spread(self, case, figure):
        """Returns None if the case has no completed runs."""
        values = [run[figure] for run in self.runs[case]]
        return Spread(statistics.median(values), min(values), max(values)) if values else None

    def check(self):
        """Raises if Ringpost had any problem. Problems in other systems are only reported."""
        if failed := [str(case) for case in self.problems if case.system.is_ours]:
            raise BenchError(f"problems in: {'; '.join(failed)}")
