"""Measures how Ringpost's resource usage scales with nodes and connections."""

from . import capacity, report
from .measure import failover, full_load, steady_load
from .results import Case, Results
from .systems import RINGPOST, System, start_ringpost

TRANSIENT = System("transient", "ringpost", start_ringpost, (RINGPOST,))
STORED = System("stored", "ringpost-stored", start_ringpost, (RINGPOST,), stores=True)

# Table rows, as (title, system, measurement, result key).
ROWS = [
    ("Full load: CPU per transient message, µs", TRANSIENT, full_load, "cpu_us"),
    ("Full load: CPU per stored message, µs", STORED, full_load, "cpu_us"),
    ("Steady load: CPU per transient message, µs", TRANSIENT, steady_load, "cpu_us"),
    ("Steady load: CPU per stored message, µs", STORED, steady_load, "cpu_us"),
    ("Cluster startup: CPU per node, s", STORED, failover, "start_seconds"),
    ("Idle node: CPU, % of one core", STORED, failover, "idle_percent"),
    ("Idle node: memory, MiB", STORED, failover, "idle_mib"),
    ("Failover after `kill -9`, s", STORED, failover, "seconds"),
]


def add_options(parser):
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 6, 12], help="cluster sizes, at least 3")
    parser.add_argument("--connections", type=int, default=1_000_000, help="maximum number of connections")
    parser.add_argument("--ramp", type=float, default=120, help="time limit for opening connections, in seconds")
    parser.add_argument("--hold", type=float, default=40, help="seconds to hold all connections")


def main(options):
    results = Results()
    cases = [Case(system, nodes, measurement) for _, system, measurement, _ in ROWS for nodes in options.nodes]
    results.run_rounds(list(dict.fromkeys(cases)), options)
    plan = capacity.plan(options)
    many_connections = Case(TRANSIENT, plan.nodes, capacity.measurement(plan))
    results.run(many_connections, options)

    paragraphs = [
        _growth_table(results, options.nodes),
        *(_connections_table(plan.nodes, figures) for figures in results.runs[many_connections]),
        "\n".join(report.conditions(results, [RINGPOST], options)),
    ]
    report.publish(options, "scaling", paragraphs)
    results.check()


def _growth_table(results, sizes):
    rows = []
    for title, system, measurement, figure in ROWS:
        spreads = [results.spread(Case(system, nodes, measurement), figure) for nodes in sizes]
        growth = f"× {spreads[-1].median / spreads[0].median:.2f}" if all(spreads) else ""
        rows.append([title, *map(report.cell, spreads), growth])
    return report.table(["", *(f"{nodes} nodes" for nodes in sizes), f"From {sizes[0]} to {sizes[-1]}"], rows)


def _connections_table(nodes, figures):
    rows = [
        ["Connections", f"{figures['connections']:,}"],
        ["Connections that received the final message", f"{figures['delivered']:,}"],
        ["Limited by", figures["limited_by"]],
        ["New connections/s", report.number(figures["per_second"])],
        ["Total memory, MiB", report.number(figures["mib"])],
        ["Total CPU while idle, % of one core", report.number(figures["cpu_percent"])],
    ]
    return report.table(["Many connections (single run)", f"{nodes} nodes"], rows)
