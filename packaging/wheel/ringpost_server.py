"""The command `ringpost-server`, a second name of `ringpost`: `uvx` runs the command that has the package's name."""

import os
import sys
from importlib.metadata import files


def main() -> None:
    """Replaces this process with the program, which thus gets its signals and gives its exit code."""
    # PATH may have another `ringpost`, or none. The installer has recorded where it put ours.
    program = next(str(file.locate()) for file in files("ringpost-server") if file.name == "ringpost")
    try:
        os.execv(program, [program, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"ringpost-server: cannot run {program}: {error.strerror}")
