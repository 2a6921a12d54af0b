"""Compares Ringpost with the other installed systems, on three nodes each. Without --systems, also proxies."""

import importlib.util
import tempfile

from . import BenchError, log, machine, report
from .measure import broadcast, full_load, idle_connections, steady_load
from .results import Case, Results
from .systems import CENTRIFUGO, SYSTEMS

NODES = 3
CHART = "images/peers.svg"

# Table rows, as (title, measurement, result key).
STORED_ROWS = [
    ("Full load: CPU per message, µs", full_load, "cpu_us"),
    ("Full load: messages/s", full_load, "per_second"),
    ("Steady load: CPU per message, µs", steady_load, "cpu_us"),
    ("Steady load: median latency, µs", steady_load, "p50_us"),
    ("Steady load: p99 latency, µs", steady_load, "p99_us"),
]
TRANSIENT_ROWS = STORED_ROWS + [
    ("Broadcast: CPU per delivery, µs", broadcast, "cpu_us"),
    ("Idle connections: total server memory, MiB", idle_connections, "mib"),
    ("Idle connections: CPU per connect, µs", idle_connections, "cpu_us"),
]


def add_options(parser):
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="systems to measure")
    parser.add_argument("--receivers", type=int, default=1000, help="number of receivers per broadcast")
    parser.add_argument("--connections", type=int, default=10_000, help="number of idle connections")
    parser.add_argument("--no-chart", action="store_true", help="write only the tables")


def main(options):
    if not options.no_chart and not importlib.util.find_spec("matplotlib"):
        raise BenchError("the chart needs matplotlib: install it with apt or pip, or pass --no-chart")
    systems, skipped = _choose(options.systems)
    transient = [system for system in systems if not system.stores]
    stored = [system for system in systems if system.stores and not system.deployed]
    deployed = [system for system in systems if system.deployed]
    cases = [Case(system, NODES, load) for load in (full_load, steady_load) for system in systems]
    cases += [Case(system, NODES, load) for load in (broadcast, idle_connections) for system in transient]
    # A single node is the only replica, so it syncs each message before it accepts it.
    alone = [system for system in deployed if system.is_ours]
    cases += [Case(system, 1, load) for load in (full_load, steady_load) for system in alone]
    results = Results()
    results.run_rounds(cases, options)

    paragraphs = [] if options.no_chart else [f"![Bar charts of selected results from the tables below](../{CHART})"]
    if transient:
        paragraphs.append(_table(results, "Transient messages", transient, TRANSIENT_ROWS))
    if stored:
        paragraphs.append(_table(results, "Stored messages", stored, STORED_ROWS))
    notes = skipped
    if deployed:
        paragraphs.append(_table(results, "Stored messages with TLS, tokens, and disk", deployed, STORED_ROWS))
        notes = [f"- File system of the data directories: {machine.file_system(tempfile.gettempdir())}.", *skipped]
    if alone:
        paragraphs.append(_table(results, "The same on one node", alone, STORED_ROWS, nodes=1))
    programs = [program for system in systems for program in system.programs]
    paragraphs.append("\n".join(report.conditions(results, programs, options) + notes))
    report.publish(options, "compare", paragraphs)
    if not options.no_chart:
        _draw(results, transient, stored, deployed, options)
    results.check()


def _choose(names):
    """Returns the systems to measure, and a note for each skipped one. Explicit choices must be installed."""
    systems, skipped = [], []
    for name in names or SYSTEMS:
        system = SYSTEMS[name]
        if missing := [
            f"{program.name} ({program.install_hint})" for program in system.programs if not program.version()
        ]:
            reason = f"{system.label}. Not installed: {'; '.join(missing)}."
            if names or system.is_ours:
                raise BenchError(f"cannot measure {reason}")
            skipped.append(f"- Skipped: {reason}")
            log(skipped[-1])
        else:
            systems.append(system)
    if not names and not CENTRIFUGO.version():
        # This configuration only exists for comparison with Centrifugo.
        systems.remove(SYSTEMS["ringpost-centrifuge"])
    return systems, skipped


def _table(results, title, systems, rows, nodes=NODES):
    def cells(measurement, figure):
        return [report.cell(results.spread(Case(system, nodes, measurement), figure)) for system in systems]

    head = [title, *(system.label for system in systems)]
    return report.table(head, [[name, *cells(measurement, figure)] for name, measurement, figure in rows])


def _draw(results, transient, stored, deployed, options):
    from . import chart  # Imported lazily, because it requires matplotlib.

    def panel(title, unit, systems, measurement, figure):
        bars = {system: results.spread(Case(system, NODES, measurement), figure) for system in systems}
        return chart.Panel(title, unit, bars)

    panels = [
        panel("CPU per transient message, full load", "µs", transient, full_load, "cpu_us"),
        panel("CPU per stored message, full load", "µs", stored, full_load, "cpu_us"),
        panel(f"CPU per transient message, {options.rate:,}/s", "µs", transient, steady_load, "cpu_us"),
        panel(f"CPU per stored message, {options.rate:,}/s", "µs", stored, steady_load, "cpu_us"),
        panel("CPU with TLS and disk, full load", "µs", deployed, full_load, "cpu_us"),
        panel(f"CPU with TLS and disk, {options.rate:,}/s", "µs", deployed, steady_load, "cpu_us"),
        panel("CPU per delivery of a broadcast", "µs", transient, broadcast, "cpu_us"),
        panel(f"Memory with {options.connections:,} connections", "MiB", transient, idle_connections, "mib"),
    ]
    servers = dict.fromkeys(system.programs[0] for system in transient + stored + deployed)
    caption = (
        f"Shorter is better. Median and range of {results.rounds} runs. "
        f"{', '.join(f'{server.name} {server.version()}' for server in servers)}.\n"
        f"{NODES} nodes and the clients share {machine.describe()}."
    )
    if faulty := dict.fromkeys(case.system.label for case in results.problems):
        caption += f"\nSome runs had faults, which distort their bars: {'; '.join(faulty)}."
    chart.draw([panel for panel in panels if panel.bars], caption, options.docs / CHART)
