"""Manages the server and load generator processes for one measurement."""

import json
import os
import select
import signal
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from . import BenchError, machine

# How long to wait for a cluster to form, or for a generator to reach its next stage.
TIMEOUT_SECONDS = 60
# Offsets into 127.1.0.0/16. All clusters share them, because several may run at a time.
_HOSTS = cycle(range(1, 2**16 - 1))


class Address(NamedTuple):
    host: str
    port: int

    def __str__(self):
        return f"{self.host}:{self.port}"

    def connect(self):
        return socket.create_connection(self, timeout=2)


class Generator:
    """A running load generator. See src/stage.rs for the other side of the protocol."""

    def __init__(self, command):
        # Disable buffering, or `select` would miss lines that are already in the buffer.
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def reach(self, stage, after_seconds=0):
        """Waits for the generator to reach `stage`, and returns the results that it reports."""
        readable, _, _ = select.select([self.process.stdout], [], [], after_seconds + TIMEOUT_SECONDS)
        line = readable and self.process.stdout.readline()
        if not line or (report := json.loads(line))["stage"] != stage:
            raise BenchError(f"the load generator did not reach the stage '{stage}'")
        return report["figures"]

    def proceed(self):
        self.process.stdin.write(b"\n")


class Cluster:
    """One system's servers, including any broker. Clients connect to `nodes`."""

    def __init__(self, protocol, size, folder):
        self.created = time.monotonic()
        self.folder = folder
        self.servers = []
        # The servers whose CPU time and memory are not counted: the apps behind a proxy.
        self.unmeasured = []
        self.generators = []
        self._killed = []
        self._client_flags = [f"--protocol={protocol}"]
        self.nodes = [self.new_address() for _ in range(size)]

    def new_address(self):
        """Returns a free port on a new loopback IP, so that no other socket in this run can take it."""
        with socket.create_server((str(IPv4Address("127.1.0.0") + next(_HOSTS)), 0)) as listener:
            return Address(*listener.getsockname())

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return self.folder / name

    def start_server(self, *command, **environment):
        # Do not inherit server settings, which would skew the measurement.
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("RINGPOST_", "CENTRIFUGO_"))
        }
        with open(self.folder / f"{len(self.servers)}.log", "w") as log:
            server = subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, env=inherited | environment)
        self.servers.append(server)
        return server

    def kill(self, processes, victims=machine.with_descendants):
        """Sends SIGKILL to the `victims` of each process's ID, and waits until the processes have exited."""
        for pid in _pids(processes, victims):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in processes:
            process.wait(TIMEOUT_SECONDS)
        self._killed += processes

    def stop(self, processes):
        """Sends SIGTERM to the processes, and waits until they have all exited successfully."""
        self._check_servers()
        self._killed += processes
        for process in processes:
            process.terminate()
        self.wait_until("the servers have stopped", lambda: all(process.poll() is not None for process in processes))
        if failed := [process for process in processes if process.returncode]:
            raise BenchError(f"{Path(failed[0].args[0]).name} exited with {failed[0].returncode} after SIGTERM")

    def secure_clients(self, ca_file, tokens):
        """Makes generators connect with TLS, and log in with `tokens`, which is indexed by user."""
        token_file = self.write("tokens", "\n".join(tokens))
        self._client_flags += [f"--ca-file={ca_file}", f"--token-file={token_file}"]

    def start_generator(self, workload, nodes=None, **options):
        nodes = ",".join(map(str, nodes or self.nodes))
        command = [os.environ["PEERBENCH_BIN"], *self._client_flags, "--nodes", nodes, workload]
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        self.generators.append(Generator(command + flags))
        return self.generators[-1]

    def wait_until(self, what, condition):
        # A large cluster needs longer, and all of the machine's CPU.
        scale = max(1, len(self.nodes) // 20)
        deadline = time.monotonic() + TIMEOUT_SECONDS * scale
        while time.monotonic() < deadline:
            self._check_servers()
            with suppress(OSError):
                if result := condition():
                    return result
            time.sleep(0.05 * scale**2)
        raise BenchError(f"timed out after {TIMEOUT_SECONDS * scale} s waiting until {what}")

    def wait_for_listener(self, address):
        def listens():
            with address.connect():
                return True

        self.wait_until(f"{address} is listening", listens)

    def cpu_seconds(self):
        return sum(map(machine.cpu_seconds, self._measured_pids()))

    def resident_bytes(self):
        return sum(map(machine.resident_bytes, self._measured_pids()))

    def _measured_pids(self) -> list[int]:
        self._check_servers()
        return _pids([server for server in self.servers if server not in self.unmeasured], machine.with_children)

    def _check_servers(self):
        for index, server in enumerate(self.servers):
            if server.poll() is not None and server not in self._killed:
                log = (self.folder / f"{index}.log").read_text()
                raise BenchError(f"{Path(server.args[0]).name} exited with {server.returncode}:\n{log[-1000:]}")


def _pids(processes, expand):
    return [pid for process in processes if process.poll() is None for pid in expand(process.pid)]


@contextmanager
def running(system, size):
    """Yields a new cluster that is ready for clients, and cleans up its processes and files on exit."""
    with TemporaryDirectory(prefix="peerbench-") as folder:
        cluster = Cluster(system.protocol, size, Path(folder))
        try:
            system.start(cluster)
            for node in cluster.nodes:
                cluster.wait_for_listener(node)
            yield cluster
        finally:
            processes = [generator.process for generator in cluster.generators] + cluster.servers
            cluster.kill(processes)
            for process in processes:
                process.communicate()
