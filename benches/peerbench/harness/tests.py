"""Unit tests for behavior that a successful benchmark run does not exercise."""

import os
import struct
import subprocess
import sys
import time
import unittest
from argparse import Namespace
from unittest.mock import patch

from . import BenchError, binary, capacity, machine, report
from .measure import full_load
from .results import Case, Results
from .systems import SYSTEMS

OURS, PEER = (Case(SYSTEMS[name], 3, full_load) for name in ("ringpost", "nats"))


def conditions(results, built_with=None):
    """Returns the text for the page, and the text for the terminal."""
    options = Namespace(built_with=built_with, warmup=1, seconds=2.5, rate=2000)
    logged = []
    with patch.dict(os.environ, RINGPOST_BIN=sys.executable), patch.object(report, "log", logged.append):
        return "\n".join(report.conditions(results, [], options)), "\n".join(logged)


class Tests(unittest.TestCase):
    def test_a_cell_has_the_median_and_the_range(self):
        results = Results()
        for value in (123_456, 1.234, 20):
            results.record(OURS, {"cpu_us": value, "faults": {"lost": 0}})
        self.assertEqual(report.cell(results.spread(OURS, "cpu_us")), "20 (1.23–123,000)")
        self.assertEqual(report.cell(results.spread(PEER, "cpu_us")), "failed")

    def test_all_losses_are_reported_but_only_ringposts_fail_the_run(self):
        results = Results()
        results.record(PEER, {"faults": {"lost": 2}})
        page, terminal = conditions(results)
        self.assertIn("(NATS, 3 nodes, full load): 2 lost", terminal)
        self.assertIn("Some runs of NATS failed or had faults", page)
        self.assertNotIn("2 lost", page)
        self.assertNotIn("No message was lost", page)
        results.check()
        results.record(OURS, {"faults": {"lost": 1}})
        self.assertRaises(BenchError, results.check)

    def test_the_report_names_a_build_command_only_if_it_is_known(self):
        self.assertIn("binary: supplied in `RINGPOST_BIN`, ", conditions(Results())[0])
        self.assertIn("binary: built with `just dist`, ", conditions(Results(), "just dist")[0])

    def test_the_checksum_and_the_options_go_only_to_the_terminal(self):
        page, terminal = conditions(Results())
        self.assertIn("1 s of warmup and 2.5 s per measurement", page)
        for detail in (binary.checksum(sys.executable), "--rate 2000"):
            self.assertIn(detail, terminal)
            self.assertNotIn(detail, page)

    def test_the_linkage_is_read_from_the_binary(self):
        def linkage(kind, content):
            header = struct.pack("<32sQ14xHH6x", b"\x7fELF\x02\x01", 64, 56, 1)
            segment = struct.pack("<I4xQ16xQ16x", kind, 120, len(content))
            with patch("pathlib.Path.read_bytes", return_value=header + segment + content):
                return binary.linkage("ringpost")

        self.assertEqual(linkage(binary.PT_NOTE, binary.GLIBC_ABI_TAG), "statically linked with glibc")
        self.assertEqual(linkage(binary.PT_NOTE, b""), "statically linked with musl")
        self.assertEqual(linkage(binary.PT_INTERP, b""), "dynamically linked with musl")

    def test_only_the_text_between_the_markers_is_replaced(self):
        document = "a\n<!-- begin x -->\n\nold\n\n<!-- end x -->\nb"
        self.assertEqual(report.replace_section(document, "x", "new"), document.replace("old", "new"))
        self.assertRaises(BenchError, report.replace_section, document, "y", "new")

    def test_cpu_seconds_matches_the_process_clock(self):
        times = [time.process_time(), machine.cpu_seconds(os.getpid()), time.process_time()]
        self.assertEqual(times, sorted(times))

    def test_a_child_is_measured_whichever_thread_started_it_but_a_grandchild_is_not(self):
        script = "import os, threading; threading.Thread(target=os.system, args=['echo $$; cat; true']).start()"
        with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
            shell = int(parent.stdout.readline())
            # An echo proves that `cat` is running.
            os.write(parent.stdin.fileno(), b"\n")
            parent.stdout.readline()
            self.assertEqual(machine.with_children(parent.pid), [parent.pid, shell])
            self.assertEqual(len(machine.with_descendants(parent.pid)), 3)

    def test_the_plan_respects_memory_and_file_limits(self):
        with (
            patch("resource.getrlimit", return_value=(4000, 4000)),
            patch.object(machine, "available_files", return_value=10**9),
            patch.object(machine, "available_bytes", return_value=120_000 * capacity.BYTES_PER_CONNECTION),
        ):
            few, many = (capacity.plan(Namespace(connections=10**6, nodes=[nodes])) for nodes in (3, 24))
        self.assertEqual(few, capacity.Plan(10_200, "open files of each node", nodes=3, step=3400))
        self.assertEqual(many, capacity.Plan(60_000, "memory", nodes=24, step=3400))
