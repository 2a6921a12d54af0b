"""Runs a local three-node cluster. In production, use systemd or Kubernetes instead."""

import asyncio
import base64
import json
import os
import secrets
from dataclasses import dataclass
from pathlib import Path

from ringpost import AsyncBackend

HERE = Path(__file__).resolve().parent
SECRETS = ["jwt-secret", "api-key", "webhook-secret", "cluster-secret"]
START_TIMEOUT_S = 60
# Long enough to show that the desk keeps working without the node.
RESTART_AFTER_S = 30


@dataclass
class Node:
    """A node process. It binds free ports on its first start, and reuses them on restart."""

    id: str
    listen: str = "127.0.0.1:0"
    peer: str = "127.0.0.1:0"
    admin: str = "127.0.0.1:0"
    process: asyncio.subprocess.Process | None = None


class Cluster:
    def __init__(self, binary: Path, directory: Path, backend_url: str, origins: list[str]):
        self.nodes = [Node("n1"), Node("n2"), Node("n3")]
        self.directory = directory
        self.secrets = {name: base64.b64encode(secrets.token_bytes(32)).decode() for name in SECRETS}
        for name, secret in self.secrets.items():
            (directory / name).touch(mode=0o600)
            (directory / name).write_text(secret)
        self.command = [
            binary,
            "serve",
            f"--config={HERE / 'node.toml'}",
            f"--access={HERE / 'access.toml'}",
            f"--access-url={backend_url}/hooks/access",
            f"--webhook-url={backend_url}/hooks/events",
            f"--allowed-origins={','.join(origins)}",
        ]

    async def start(self):
        for node in self.nodes:
            await self._spawn(node)
        for node in self.nodes:
            await asyncio.wait_for(self._wait_for_members(node), START_TIMEOUT_S)

    async def supervise(self):
        """Restarts nodes when they exit. Never returns."""
        await asyncio.gather(*map(self._keep_running, self.nodes))

    async def stop(self):
        # The data is temporary, so there is no need to drain.
        running = [node.process for node in self.nodes if node.process and node.process.returncode is None]
        for process in running:
            process.kill()
        for process in running:
            await process.wait()

    async def _spawn(self, node: Node):
        flags = [f"--id={node.id}", f"--data-dir={node.id}"]
        flags += [f"--listen={node.listen}", f"--peer-listen={node.peer}", f"--admin-listen={node.admin}"]
        if seeds := [other.peer for other in self.nodes if other.process]:
            flags.append(f"--seeds={','.join(seeds)}")
        log = self.directory / f"{node.id}.log"
        with log.open("a") as stderr:
            node.process = await asyncio.create_subprocess_exec(
                *self.command,
                *flags,
                cwd=self.directory,
                # RINGPOST_* variables would override node.toml.
                env={name: value for name, value in os.environ.items() if not name.startswith("RINGPOST_")},
                stdout=asyncio.subprocess.PIPE,
                stderr=stderr,
                # Keep Ctrl-C from reaching the nodes, so that the backend can stop first.
                start_new_session=True,
            )
        line = await asyncio.wait_for(node.process.stdout.readline(), START_TIMEOUT_S)
        if not line:
            await node.process.wait()
            raise RuntimeError(f"{node.id} did not start:\n{log.read_text()}")
        ready = json.loads(line)
        node.listen, node.peer, node.admin = ready["url"].removeprefix("ws://"), ready["peer"], ready["admin"]
        print(f"{node.id} is up: dashboard http://{node.admin}  to crash it: kill -9 {node.process.pid}")

    async def _wait_for_members(self, node: Node):
        async with AsyncBackend(f"http://{node.admin}", api_key=self.secrets["api-key"]) as api:
            while len((await api.cluster())["members"]) < len(self.nodes):
                await asyncio.sleep(0.1)

    async def _keep_running(self, node: Node):
        while True:
            await node.process.wait()
            print(f"{node.id} is down; restarting in {RESTART_AFTER_S} s")
            await asyncio.sleep(RESTART_AFTER_S)
            await self._spawn(node)
