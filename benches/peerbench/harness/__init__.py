"""Starts clusters, runs the load generator against them, and reports server resource usage."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


class BenchError(Exception):
    """A measurement failed or produced an invalid result."""


def log(text):
    """Prints progress to stderr, leaving stdout for the result tables."""
    print(text, file=sys.stderr, flush=True)
