"""The `ringpost-server` command, an alias for `ringpost`.

It exists because `uvx` runs the command that has the same name as the package.
"""

import os
import sys
from importlib.metadata import files


def main() -> None:
    """Execs the binary, so that signals and the exit code need no forwarding."""
    # PATH may contain a different `ringpost`, or none, so use the location that the installer
    # recorded.
    binary = next(str(file.locate()) for file in files("ringpost-server") if file.name == "ringpost")
    try:
        os.execv(binary, [binary, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"ringpost-server: cannot run {binary}: {error.strerror}")
