"""Tests sharing one client across forked processes, threads and event loops.

Each scenario runs in a fresh interpreter, so that it can fork and count sockets in isolation.
"""

import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
import sharing
from support import ENVIRONMENT, SECRET, TIMEOUT_S, cluster

TESTS = Path(__file__).parent
CERTIFICATE = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt
    -subj /CN=node -addext subjectAltName=IP:127.0.0.1"""


@pytest.fixture(scope="module", params=["http", "https"])
def environment(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    directory = tmp_path_factory.mktemp("sharing")
    subprocess.run(CERTIFICATE.split(), cwd=directory, check=True, capture_output=True)
    flags = ["--admin-tls-cert=tls.crt", "--admin-tls-key=tls.key"] if request.param == "https" else []
    trust = {"SSL_CERT_FILE": str(directory / "tls.crt")}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", trust["SSL_CERT_FILE"])
        with cluster(directory, 1, *flags) as (node,):
            patch.undo()
            yield {**ENVIRONMENT, **trust, "NODE": node.admin, "API_KEY": SECRET}


@pytest.mark.parametrize("scenario", sharing.SCENARIOS)
def test_scenario(environment: dict[str, str], scenario: str) -> None:
    command = [sys.executable, "sharing.py", scenario]
    result = subprocess.run(command, cwd=TESTS, env=environment, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
    assert (result.returncode, result.stderr) == (0, "")


def test_preloaded_gunicorn_workers_get_their_own_responses(environment: dict[str, str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=4", "--threads=2", "--no-control-socket"]
        command += [f"--bind=fd://{listener.fileno()}", "sharing:wsgi_app()"]
        url, users = f"http://127.0.0.1:{listener.getsockname()[1]}", [f"user-{number}" for number in range(200)]
        with subprocess.Popen(command, cwd=TESTS, env=environment, pass_fds=[listener.fileno()]) as gunicorn:
            try:
                http = httpx.Client(timeout=TIMEOUT_S, headers={"Connection": "close"}, trust_env=False)
                with http, ThreadPoolExecutor(8) as pool:
                    assert list(pool.map(lambda user: http.get(f"{url}/{user}").text, users)) == users
            finally:
                gunicorn.terminate()
