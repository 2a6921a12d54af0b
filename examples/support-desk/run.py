#!/usr/bin/env python3
"""Runs the support desk locally: three nodes, the backend and the web app. Press Ctrl-C to stop."""

import argparse
import asyncio
import contextlib
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
VENV = REPOSITORY / "target/support-desk-venv"
ROLES = {"alice": "customer", "carol": "customer", "bob": "agent"}


def run(*command, hint: str) -> str:
    """Runs a command and returns its output. On failure, exits with `hint`."""
    try:
        return subprocess.check_output(command, cwd=REPOSITORY, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"{error}\n{hint}")


def ensure_packages():
    """Re-executes this script in a virtual environment if its dependencies are missing."""
    try:
        from aiohttp.web import AppKey  # noqa: F401
        from ringpost import AsyncBackend  # noqa: F401
    except ImportError:
        if Path(sys.prefix).resolve() == VENV.resolve():
            raise
        python = VENV / "bin/python"
        if not (VENV / "bin/pip").exists():
            print(f"Installing aiohttp and ringpost into {VENV}")
            run(sys.executable, "-m", "venv", VENV, hint="On Debian and Ubuntu: sudo apt install python3-venv")
        install = ["install", "--quiet", "--disable-pip-version-check", "-r", HERE / "requirements.txt"]
        run(python, "-m", "pip", *install, hint=f"Check your network, or remove {VENV}.")
        os.execv(python, [python, *sys.argv])


def build_ringpost() -> Path:
    print("Building Ringpost. The first build takes a few minutes.")
    hint = "You need Rust 1.100 or later, or a prebuilt binary: --ringpost FILE"
    output = run("cargo", "build", "--locked", "--message-format=json-render-diagnostics", hint=hint)
    return next(Path(built["executable"]) for built in map(json.loads, output.splitlines()) if built.get("executable"))


async def serve(binary: Path, listener: socket.socket, directory: Path):
    # These imports work only after ensure_packages().
    from aiohttp import web
    from backend.app import Settings, create_app
    from backend.login import Account
    from cluster import Cluster

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)

    # Browsers keep separate cookies for these two hosts, so one browser can be logged in as both a
    # customer and an agent.
    port = listener.getsockname()[1]
    urls = {"customer": f"http://127.0.0.1:{port}", "agent": f"http://localhost:{port}"}
    origins = list(urls.values())
    passwords = {name: secrets.token_hex(6) for name in ROLES}

    async with contextlib.AsyncExitStack() as cleanup:
        cluster = Cluster(binary, directory, backend_url=urls["customer"], origins=origins)
        cleanup.push_async_callback(cluster.stop)
        await cluster.start()

        settings = Settings(
            origins=origins,
            client_urls=[f"ws://{node.listen}" for node in cluster.nodes],
            admin_urls=[f"http://{node.admin}" for node in cluster.nodes],
            api_key=cluster.secrets["api-key"],
            jwt_secret=cluster.secrets["jwt-secret"],
            webhook_secret=cluster.secrets["webhook-secret"],
            client_directory=REPOSITORY / "clients/js/src",
        )
        accounts = {name: Account.create(name, role, passwords[name]) for name, role in ROLES.items()}
        runner = web.AppRunner(create_app(settings, accounts), shutdown_timeout=1)
        await runner.setup()
        cleanup.push_async_callback(runner.cleanup)
        await web.SockSite(runner, listener).start()

        print(f"Logs, data and the dashboard's api-key are in {directory}\n")
        for name, role in ROLES.items():
            print(f"{role:9} {urls[role]}  user {name:6} password {passwords[name]}")
        print("\nReady. Push notifications appear below. Press Ctrl-C to stop.")
        await cluster.supervise()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8090, help="HTTP port, or 0 for any free port (default: 8090)")
    parser.add_argument("--ringpost", type=Path, metavar="FILE", help="path to the binary (default: build with cargo)")
    arguments = parser.parse_args()
    if arguments.ringpost and not arguments.ringpost.is_file():
        parser.error(f"no such file: {arguments.ringpost}")
    if sys.version_info < (3, 10):
        sys.exit("You need Python 3.10 or later.")
    sys.stdout.reconfigure(line_buffering=True)
    ensure_packages()
    try:
        listener = socket.create_server(("127.0.0.1", arguments.port))
    except OSError as error:
        sys.exit(f"{error.strerror}\nChoose another port with --port.")
    binary = (arguments.ringpost or build_ringpost()).resolve()
    with tempfile.TemporaryDirectory(prefix="support-desk-") as directory:
        asyncio.run(serve(binary, listener, Path(directory)))


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt, asyncio.CancelledError):
        main()
