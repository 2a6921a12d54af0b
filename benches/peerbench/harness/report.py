"""Writes results as Markdown."""

import datetime
import os
import statistics

from . import BenchError, binary, log, machine


def number(value):
    """Formats a number to three significant digits, without an exponent."""
    return f"{float(f'{value:.3g}'):,.10g}"


def cell(spread):
    if spread is None:
        return "failed"
    median, low, high = map(number, spread)
    return median if low == high else f"{median} ({low}–{high})"


def table(head, rows):
    lines = [head, ["---"] + ["---:"] * (len(head) - 1), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def conditions(results, programs, options):
    """Lists the conditions that a reader needs to interpret the results, and logs the raw details."""
    _log_details(results, options)
    versions = ", ".join(f"{program.name} {program.version()}" for program in dict.fromkeys(programs))
    lines = [
        f"- Measured on {datetime.date.today()} with {machine.describe()}.",
        f"- Versions: {versions}.",
        f"- Ringpost binary: {_origin(options)}, {binary.linkage(os.environ['RINGPOST_BIN'])}.",
        f"- Runs: {results.rounds}, with {options.warmup:g} s of warmup and {options.seconds:g} s per measurement.",
    ]
    if load := [run["other_load"] for runs in results.runs.values() for run in runs if "other_load" in run]:
        lines.append(f"- Background load: median {statistics.median(load):.2f} cores, maximum {max(load):.2f}.")
    if faulty := ", ".join(dict.fromkeys(case.system.label for case in results.problems)):
        return [*lines, f"- Some runs of {faulty} failed or had faults, such as lost messages."]
    return [*lines, "- No message was lost, duplicated, reordered, or corrupted, and no run failed."]


def _log_details(results, options):
    shown = ("warmup", "seconds", "rate", "window", "receivers", "connections", "ramp", "hold", "rooms")
    settings = " ".join(f"--{name} {vars(options)[name]:.10g}" for name in shown if name in options)
    log(f"options: --runs {results.rounds} {settings}")
    log(f"binary: SHA-256 {binary.checksum(os.environ['RINGPOST_BIN'])}")
    for case, texts in results.problems.items():
        log(f"problem ({case}): {'; '.join(texts)}")


def _origin(options):
    return f"built with `{options.built_with}`" if options.built_with else "supplied in `RINGPOST_BIN`"


def _markers(name: str) -> tuple[str, str]:
    return f"<!-- begin {name} -->", f"<!-- end {name} -->"


def section(name: str, text: str) -> str:
    begin, end = _markers(name)
    return f"{begin}\n\n{text}\n\n{end}"


def replace_section(document, name, text):
    begin, end = _markers(name)
    before, _, rest = document.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise BenchError(f"the document is missing {begin} or {end}")
    return f"{before}{section(name, text)}{after}"


def publish(options, name, paragraphs):
    text = "\n\n".join(paragraphs)
    print(text, flush=True)
    path = options.docs / "concepts" / "comparison.md"
    path.write_text(replace_section(path.read_text("utf-8"), name, text), "utf-8")
