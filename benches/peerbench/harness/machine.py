"""Reads machine and process statistics from Linux."""

import os
import platform
import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path


def _bytes(path, field):
    return int(re.search(rf"^{field}:\s+(\d+) kB", Path(path).read_text(), re.MULTILINE)[1]) * 1024


def with_children(pid: int) -> list[int]:
    """Returns the IDs of a process and of its direct children.

    Those are all of a server's own processes: the workers of nginx, or the node of a `ringpost proxy`
    that runs a command. The command is a grandchild.
    """
    found = [pid]
    # A child is listed under the thread that started it, and threads may exit at any time.
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(FileNotFoundError, ProcessLookupError):
                found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return found


def with_descendants(pid: int) -> list[int]:
    """Returns the IDs of a process and of all its descendants, parents first."""
    return [pid, *(found for child in with_children(pid)[1:] for found in with_descendants(child))]


def cpu_seconds(pid):
    """Returns a process's user and system time. The 10 ms resolution of /proc is too coarse for an idle node."""
    clock = (~pid << 3) | 2  # Equivalent to clock_getcpuclockid(3), which Python does not expose.
    return time.clock_gettime(clock)


def busy_seconds():
    """Returns the machine's total CPU time, including steal time."""
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid):
    return _bytes(f"/proc/{pid}/status", "VmRSS")


def available_bytes():
    """Returns the memory available to new processes, respecting any cgroup v2 limit."""
    available = _bytes("/proc/meminfo", "MemAvailable")
    try:
        limit, used = (int(Path(f"/sys/fs/cgroup/memory.{name}").read_text()) for name in ("max", "current"))
        stat = dict(map(str.split, Path("/sys/fs/cgroup/memory.stat").read_text().splitlines()))
    except (FileNotFoundError, ValueError):
        return available
    # The page cache is reclaimable, so it counts as available.
    return min(available, limit - used + int(stat["active_file"]) + int(stat["inactive_file"]))


def available_files():
    """Returns the number of file descriptors left under the system-wide limit."""
    used, _, limit = map(int, Path("/proc/sys/fs/file-nr").read_text().split())
    return limit - used


def file_system(path):
    """Returns the type of the file system that contains `path`."""
    return subprocess.check_output(["df", "--output=fstype", path], text=True).split()[-1]


def describe():
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return (
        f"{len(os.sched_getaffinity(0))} logical processors ({model[1] if model else platform.machine()}), "
        f"{_bytes('/proc/meminfo', 'MemTotal') / 2**30:.0f} GiB, Linux {platform.release().split('-')[0]}"
    )
