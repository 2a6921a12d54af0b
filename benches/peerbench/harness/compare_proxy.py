"""Compares `ringpost proxy` with nginx and HAProxy, in front of an echo app."""

import re
import select
import time
from contextlib import ExitStack
from functools import partial
from itertools import count, islice

from . import report
from .measure import sample_traffic, traffic
from .proxies import KEYED_PATH, PROXIES, choose, upgrade_request
from .results import Case, Results
from .systems import System

# Keys to connect before a node is added, unless `--connections` is lower.
KEYS = 600
# Keys to connect before a node is killed. They reconnect one at a time, so more would add delay.
FAILOVER_KEYS = 60
# Longer than a Ringpost node holds a request for a killed node's key.
HANDSHAKE_TIMEOUT_SECONDS = 30
# Enough connections to keep a proxy busy with small requests, and with large ones.
SMALL_LOAD = {"users": 32}
# Each has its own address, and keeps its connection alive.
MANY_CLIENTS = 1000
LARGE_LOAD = {"users": 2, "bytes": 2**20}
DELIVERY_BYTES = 200


class Deployment:
    """The proxies and apps of one run. See proxies.py for the topology."""

    def __init__(self, cluster, product, nodes, tls, large):
        self.cluster = cluster
        self.tls = tls
        self.proxies = product(cluster, tls, large)
        self.nodes = []
        self.unused_keys = count(KEYS)
        if nodes:
            self.add_nodes(nodes)
        else:
            self._start_node(cluster.nodes[0])

    def add_nodes(self, number):
        for _ in range(number):
            self.nodes.append(self.cluster.new_address())
            self._start_node(self.nodes[-1])
        self.proxies.route(self.nodes)

    def _start_node(self, address):
        self.last_app = self.cluster.new_address()
        app = self.cluster.start_generator("app", listen=self.last_app)
        app.reach("listening")
        self.last_processes = [self.proxies.start_node(address, self.last_app), app.process]
        self.cluster.wait_for_listener(address)

    def connect(self, key, sockets):
        """Opens a WebSocket that lives as long as `sockets`. Returns it, and the address of its app."""
        entry = self.cluster.nodes[0]
        connection = sockets.enter_context(entry.connect())
        connection.settimeout(HANDSHAKE_TIMEOUT_SECONDS)
        connection.sendall(upgrade_request(entry, f"u{key}"))
        head = b""
        while b"\r\n\r\n" not in head and (data := connection.recv(4096)):
            head += data
        if not (app := re.search(rb"(?i)\r\napp: (\S+)", head)):
            raise ConnectionError(f"the upgrade failed: {head[:100]}")
        return connection, app[1].decode()

    def app_of(self, key):
        with ExitStack() as sockets:
            return self.connect(key, sockets)[1]

    def keys_of_last_node(self):
        """Tries unused keys, because Ringpost keeps the others where they are."""
        return [key for key in islice(self.unused_keys, FAILOVER_KEYS) if self.app_of(key) == str(self.last_app)]


def echo(cluster, options):
    times = {"warmup_ms": round(options.warmup * 1000), "measure_ms": round(options.seconds * 1000)}
    # Thousands of TLS handshakes would take most of the run.
    connections = options.connections // 8 if cluster.deployment.tls else options.connections
    before = cluster.resident_bytes()
    generator = cluster.start_generator("echo", users=connections, rate=options.rate, **times)
    generator.reach("connected")
    after = cluster.resident_bytes()
    generator.proceed()
    figures = sample_traffic(cluster, generator, options)
    # An echo is two messages: one in each direction.
    return figures | {"cpu_us": figures["cpu_us"] / 2, "kib": (after - before) / connections / 1024}


def get(cluster, options):
    return traffic(cluster, options, "exchange", kind="get", path=KEYED_PATH, bytes=0, **SMALL_LOAD)


def many_gets(cluster, options):
    users = min(MANY_CLIENTS, options.connections)
    return traffic(cluster, options, "exchange", kind="get", path=KEYED_PATH, bytes=0, users=users)


def deliver(cluster, options):
    address, path = cluster.deployment.proxies.delivery()
    load = SMALL_LOAD | {"bytes": DELIVERY_BYTES}
    return traffic(cluster, options, "exchange", nodes=[address], kind="post", path=path, **load)


def large_echo(cluster, options):
    return traffic(cluster, options, "exchange", kind="websocket", path=KEYED_PATH, **LARGE_LOAD)


def upload(cluster, options):
    return traffic(cluster, options, "exchange", kind="post", path=KEYED_PATH, **LARGE_LOAD)


def add_node(cluster, options):
    deployment = cluster.deployment
    with ExitStack() as sockets:
        before = [deployment.connect(key, sockets) for key in range(min(KEYS, options.connections))]
        deployment.add_nodes(1)
        cluster.wait_until("the new node has keys", deployment.keys_of_last_node)
        time.sleep(options.seconds)
        moved = {key for key, (_, app) in enumerate(before) if deployment.app_of(key) != app}
        closed = {key for key, (connection, _) in enumerate(before) if _is_closed(connection)}
    # A key is split if its old connection is still open, but a new one reaches another app.
    keys = {"moved": moved, "closed": closed, "split": moved - closed}
    return {name: len(found) / len(before) * 100 for name, found in keys.items()} | {"faults": {}}


def _is_closed(connection):
    """The app sends nothing by itself, so a socket only becomes readable when it is being closed."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(0))


def kill_node(cluster, _options):
    deployment = cluster.deployment
    keys = cluster.wait_until("the last node has keys", deployment.keys_of_last_node)
    killed = time.monotonic()
    cluster.kill(deployment.last_processes)
    for key in keys:
        cluster.wait_until("the killed node's keys are served", partial(deployment.app_of, key))
    return {"seconds": time.monotonic() - killed, "faults": {}}


# The setups, as (description, nodes behind the entry proxy, TLS between them, measurement).
LOCAL = ("one hop", 0, False, echo)
FORWARDED = ("two hops", 1, False, echo)
ENCRYPTED = ("two hops with TLS", 1, True, echo)
LOCAL_GET = ("one hop", 0, False, get)
MANY_GETS = ("one hop", 0, False, many_gets)
ENCRYPTED_GET = ("two hops with TLS", 1, True, get)
LOCAL_DELIVERY = ("one hop", 0, False, deliver)
ENCRYPTED_DELIVERY = ("two hops with TLS", 1, True, deliver)
LARGE_ECHO = ("one hop", 0, False, large_echo)
UPLOAD = ("one hop", 0, False, upload)
ADDED = ("two hops", 3, False, add_node)
KILLED = ("two hops", 3, False, kill_node)

# Table rows, as (title, setup, result key).
ROWS = [
    ("CPU per message, one hop, µs", LOCAL, "cpu_us"),
    ("CPU per message, two hops, µs", FORWARDED, "cpu_us"),
    ("CPU per message, two hops with TLS, µs", ENCRYPTED, "cpu_us"),
    ("Median round trip, two hops with TLS, µs", ENCRYPTED, "p50_us"),
    ("CPU per GET, one hop, µs", LOCAL_GET, "cpu_us"),
    ("CPU per GET from 1,000 addresses, one hop, µs", MANY_GETS, "cpu_us"),
    ("CPU per GET, two hops with TLS, µs", ENCRYPTED_GET, "cpu_us"),
    ("CPU per `/v1/keys` delivery, one hop, µs", LOCAL_DELIVERY, "cpu_us"),
    ("CPU per `/v1/keys` delivery, two hops with TLS, µs", ENCRYPTED_DELIVERY, "cpu_us"),
    ("CPU per 1 MiB WebSocket echo, one hop, µs", LARGE_ECHO, "cpu_us"),
    ("CPU per 1 MiB upload, one hop, µs", UPLOAD, "cpu_us"),
    ("Memory per idle connection, one hop, KiB", LOCAL, "kib"),
    ("Fourth node added: keys moved at once, %", ADDED, "moved"),
    ("Fourth node added: keys split, %", ADDED, "split"),
    ("Fourth node added: connections closed at once, %", ADDED, "closed"),
    ("Node killed: time until its keys are served, s", KILLED, "seconds"),
]


def add_options(parser):
    parser.set_defaults(runs=3, minutes=8, warmup=1, seconds=2, rate=4000)
    parser.add_argument("--systems", nargs="+", choices=PROXIES, help="systems to measure")
    parser.add_argument("--connections", type=int, default=4000, help="number of connections")


def _case(product, description, nodes, tls, measurement):
    def start(cluster):
        cluster.deployment = Deployment(cluster, product, nodes, tls, large=measurement in (large_echo, upload))

    system = System(f"{product.program.name}, {description}", "echo", start, (product.program,))
    return Case(system, 1, measurement)


def main(options):
    products, skipped = choose(PROXIES, options.systems)
    setups = dict.fromkeys(setup for _, setup, _ in ROWS)
    cases = {(setup, product): _case(product, *setup) for setup in setups for product in products}
    results = Results()
    results.run_rounds(cases.values(), options)

    rows = [
        [title, *(report.cell(results.spread(cases[setup, product], figure)) for product in products)]
        for title, setup, figure in ROWS
    ]
    programs = [product.program for product in products]
    table = report.table(["Proxies", *(program.name for program in programs)], rows)
    report.publish(options, "proxy", [table, "\n".join(report.conditions(results, programs, options) + skipped)])
    results.check()
