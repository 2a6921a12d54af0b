"""Detects, configures and starts each system. A new system needs an entry here and an adapter in src/protocol."""

import json
import os
import re
import secrets
import subprocess
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from . import ROOT
from .credentials import issue_certificate, sign_jwt
from .measure import SENDERS

SOCKETIO_APP = ROOT / "benches/peerbench/socketio"
# History size per channel, for both Centrifugo and Ringpost's Centrifugo-compatible mode.
HISTORY = 100
# JetStream needs three replicas to survive a node failure. Ringpost needs only two, but uses three
# here so that both do the same work.
REPLICAS = 3
# Tokens to issue in a deployed configuration. The direct workload connects six users per sender.
TOKENS = 6 * SENDERS


@dataclass(frozen=True)
class Program:
    """An external dependency of a system."""

    name: str
    version_command: tuple[str, ...]
    install_hint: str

    def version(self):
        """Returns None if the program is not installed."""
        command = [os.path.expandvars(word) for word in self.version_command]
        try:
            output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
        except (OSError, subprocess.CalledProcessError):
            return None
        number = re.search(r"\d+\.\d+\.\d+", output)
        return number[0] if number else "(unknown version)"


@dataclass(frozen=True)
class System:
    """A server in one configuration."""

    label: str
    protocol: str
    start: Callable
    programs: tuple[Program, ...]
    stores: bool = False
    # Whether it runs with TLS, authentication and disk storage.
    deployed: bool = False

    @property
    def is_ours(self):
        return RINGPOST in self.programs


def get(address, path):
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(f"http://{address}{path}", timeout=5) as response:
        return response.read()


def start_ringpost(cluster, flags=(), deployed=False):
    security = _secure_ringpost(cluster) if deployed else ["--insecure-users"]
    peers = [cluster.new_address() for _ in cluster.nodes]
    admins = [cluster.new_address() for _ in cluster.nodes]
    for index, node in enumerate(cluster.nodes):
        directory = cluster.folder / f"ringpost{index}" if deployed else "none"
        cluster.start_server(
            os.environ["RINGPOST_BIN"],
            "serve",
            f"--id=n{index}",
            f"--listen={node}",
            f"--peer-listen={peers[index]}",
            f"--admin-listen={admins[index]}",
            f"--seeds={','.join(map(str, peers))}",
            f"--min-members={len(peers)}",
            "--clients-may-broadcast",
            "--message-rate=1000000",
            "--message-burst=1000000",
            "--overload-delay=0s",
            f"--data-dir={directory}",
            *security,
            *flags,
        )

    def is_settled(admin):
        get(admin, "/readyz")
        members = json.loads(get(admin, "/v1/cluster"))["members"]
        return all(member["state"] == "alive" and not member.get("under_replicated") for member in members)

    # A node's view includes every member's report, so a few views are enough. Each one costs CPU.
    for admin in admins[:3]:
        cluster.wait_until("all nodes have settled", partial(is_settled, admin))
    for admin in admins:
        cluster.wait_until("all nodes are ready", partial(_is_ready, admin))


def _is_ready(admin):
    get(admin, "/readyz")
    return True


def _secure_ringpost(cluster):
    """Issues credentials to the clients, and returns the flags that require them."""
    certificate = issue_certificate(cluster.folder, cluster.nodes)
    secret = secrets.token_hex()
    claims = {"exp": int(time.time()) + 3600, "users": {"u*": "w"}}
    tokens = [sign_jwt(secret, {"sub": f"u{user}"} | claims) for user in range(TOKENS)]
    cluster.secure_clients(certificate.ca_file, tokens)
    return [
        f"--tls-cert={certificate.cert_file}",
        f"--tls-key={certificate.key_file}",
        f"--jwt-secret-file={cluster.write('jwt-secret', secret)}",
        f"--cluster-secret-file={cluster.write('cluster-secret', secrets.token_hex())}",
    ]


def start_ringpost_with_channels(cluster):
    rules = cluster.write("access.toml", f'[[room]]\nname = "*"\nmessages = {HISTORY}\nannounce = false\n')
    start_ringpost(cluster, [f"--access={rules}"])


def start_nats(cluster, jetstream=False, deployed=False):
    routes, plain, monitors = ([cluster.new_address() for _ in cluster.nodes] for _ in range(3))
    login = {}
    if deployed:
        certificate = issue_certificate(cluster.folder, cluster.nodes + routes)
        # The defaults of 2 s can expire while hundreds of clients connect at once.
        timeout = {"timeout": 10}
        tls = {name: str(path) for name, path in certificate._asdict().items()} | timeout
        login["auth_token"] = secrets.token_hex()
        cluster.secure_clients(certificate.ca_file, [login["auth_token"]] * TOKENS)
    for index, node in enumerate(cluster.nodes):
        others = [f"nats://{route}" for route in routes if route != routes[index]]
        config = {
            "server_name": f"n{index}",
            "listen": str(plain[index]),
            "http": str(monitors[index]),
            "websocket": {"listen": str(node), "no_tls": not deployed, "compression": False},
            "cluster": {"name": "peerbench", "listen": str(routes[index]), "routes": others},
        }
        if deployed:
            # With TLS, routes always require a certificate from both sides.
            config["cluster"]["tls"] = tls
            config["websocket"] |= {"tls": tls, "authorization": timeout}
            config["authorization"] = {"token": login["auth_token"]} | timeout
        if jetstream:
            config["jetstream"] = {"store_dir": str(cluster.folder / f"jetstream{index}")}
        cluster.start_server("nats-server", "-c", cluster.write(f"nats{index}.conf", json.dumps(config, indent=2)))
        # Start nodes one at a time, because a failed route connection is only retried after a
        # second.
        cluster.wait_for_listener(routes[index])

    def sees_all(monitor):
        links = json.loads(get(monitor, "/routez"))["routes"]
        return len({link["remote_id"] for link in links}) == len(routes) - 1

    cluster.wait_until("all nodes have routes", lambda: all(map(sees_all, monitors)))
    if jetstream:
        cluster.wait_until("JetStream has a leader", lambda: get(monitors[0], "/healthz"))
        storage = "file" if deployed else "memory"
        cluster.wait_until("the stream exists", lambda: _create_stream(plain[0], login, storage))


def _create_stream(address, login, storage):
    stream = {
        "name": "messages",
        "subjects": ["store.>"],
        "republish": {"src": "store.>", "dest": "u.>"},
        "storage": storage,
        "num_replicas": REPLICAS,
        "max_bytes": 2**29,
    }
    request = json.dumps(stream)
    with address.connect() as connection, connection.makefile() as lines:
        connection.sendall(f"CONNECT {json.dumps(login)}\r\nSUB reply 1\r\n".encode())
        connection.sendall(f"PUB $JS.API.STREAM.CREATE.messages reply {len(request)}\r\n{request}\r\n".encode())
        return "config" in next((json.loads(line) for line in lines if line.startswith("{")), {})


def _start_redis(cluster):
    address = cluster.new_address()
    config = f'bind {address.host}\nport {address.port}\nsave ""\ndir "{cluster.folder}"\n'
    cluster.start_server("redis-server", cluster.write("redis.conf", config))
    cluster.wait_for_listener(address)
    return address


def start_socketio(cluster):
    redis = _start_redis(cluster)
    for node in cluster.nodes:
        cluster.start_server("node", SOCKETIO_APP / "server.js", node.host, node.port, redis, NODE_ENV="production")


def start_centrifugo(cluster):
    redis = _start_redis(cluster)
    for index, node in enumerate(cluster.nodes):
        config = {
            "usage_stats": {"disabled": True},
            "log": {"level": "error"},
            "http_server": {"address": node.host, "port": node.port},
            "client": {"insecure": True, "queue_max_size": 2**24},
            "engine": {"type": "redis", "redis": {"address": str(redis)}},
            "channel": {"without_namespace": {"history_size": HISTORY, "history_ttl": "300s", "force_recovery": True}},
        }
        cluster.start_server("centrifugo", "-c", cluster.write(f"centrifugo{index}.json", json.dumps(config)))


RINGPOST = Program("Ringpost", ("$RINGPOST_BIN", "--version"), "build it with `deploy/packaging/pgo/build`")
NATS = Program("NATS", ("nats-server", "--version"), "put version 2.10 or later from <https://nats.io> on the PATH")
REDIS = Program("Redis", ("redis-server", "--version"), "`apt install redis-server`, version 7 or later")
CENTRIFUGO = Program(
    "Centrifugo", ("centrifugo", "version"), "put version 6 from <https://centrifugal.dev> on the PATH"
)
NODE = Program("Node.js", ("node", "--version"), "`apt install nodejs npm`")
SOCKETIO = Program(
    "Socket.IO",
    (
        "node",
        "-p",
        "require('module').createRequire(process.argv[1])('socket.io/package.json').version",
        f"{SOCKETIO_APP}/",
    ),
    "`npm install` in `benches/peerbench/socketio`",
)

SYSTEMS = {
    "ringpost": System("Ringpost", "ringpost", start_ringpost, (RINGPOST,)),
    "nats": System("NATS", "nats", start_nats, (NATS,)),
    "socketio": System("Socket.IO with Redis", "socketio", start_socketio, (SOCKETIO, NODE, REDIS)),
    "ringpost-stored": System(
        f"Ringpost, {REPLICAS} replicas",
        "ringpost-stored",
        partial(start_ringpost, flags=[f"--replicas={REPLICAS}"]),
        (RINGPOST,),
        stores=True,
    ),
    "jetstream": System(
        f"JetStream, {REPLICAS} replicas", "jetstream", partial(start_nats, jetstream=True), (NATS,), stores=True
    ),
    "ringpost-deployed": System(
        "Ringpost, deployed",
        "ringpost-stored",
        partial(start_ringpost, flags=[f"--replicas={REPLICAS}"], deployed=True),
        (RINGPOST,),
        stores=True,
        deployed=True,
    ),
    "jetstream-deployed": System(
        "JetStream, deployed",
        "jetstream",
        partial(start_nats, jetstream=True, deployed=True),
        (NATS,),
        stores=True,
        deployed=True,
    ),
    "ringpost-centrifuge": System(
        "Ringpost as Centrifugo", "centrifuge", start_ringpost_with_channels, (RINGPOST,), stores=True
    ),
    "centrifugo": System("Centrifugo with Redis", "centrifuge", start_centrifugo, (CENTRIFUGO, REDIS), stores=True),
}
