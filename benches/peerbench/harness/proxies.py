"""Configures `ringpost proxy`, nginx and HAProxy alike: one thread, no access log, and consistent hashing.

All of them reuse upstream connections, and TLS between proxies is mutual.

Clients connect to an entry proxy. With one hop, it leads straight to an app. With two hops, it has
no app of its own, and picks one of several nodes, each of which is a proxy in front of an app.

Each class starts one product. `start_node` starts a proxy in front of an app, and `route` starts or
updates the entry proxy so that it hashes over the given nodes. `delivery` returns the address and
path at which an app sends a request to a key. With `large`, buffers are sized for large messages.
"""

import json
import os
import secrets
import signal
from pathlib import Path
from typing import NamedTuple

from . import ROOT, BenchError, log
from .cluster import Address
from .credentials import issue_certificate
from .systems import RINGPOST, Program, get

# The limit of each nginx and HAProxy process. A client takes two file descriptors.
MAX_CLIENTS = 8000
# nginx and HAProxy default to 4 to 16 KiB, which is too little for large messages.
LARGE_BUFFER_BYTES = 64 * 1024
KEYED_PATH = "/?key={key}"
INSTALL_HINT = "run `just tools`, or put it on the PATH"
HAPROXY_SERVER_FLAGS = "weight 100 check inter 1s"
NGINX_MUTUAL_TLS = """
    ssl_certificate {0}; ssl_certificate_key {1}; ssl_client_certificate {2}; ssl_verify_client on;
    proxy_ssl_certificate {0}; proxy_ssl_certificate_key {1}; proxy_ssl_trusted_certificate {2};
    proxy_ssl_verify on; proxy_ssl_name peerbench;
"""
NGINX_BUFFERS = "client_body_buffer_size {0}; proxy_buffer_size {0}; proxy_buffers 4 {0};"


def use_unpacked_programs():
    """Falls back on the packages that `.ci/run tools` unpacks, for programs that are not on the PATH."""
    folder = Path(os.environ.get("RINGPOST_PROXIES", ROOT / "target/proxies")).resolve()
    os.environ["PATH"] = f"{os.environ['PATH']}:{folder}/usr/sbin:/usr/sbin"
    if libraries := [*folder.glob("usr/lib"), *folder.glob("usr/lib/*-linux-*")]:
        os.environ["LD_LIBRARY_PATH"] = ":".join(map(str, libraries))


def choose(products, names):
    """Returns the products to measure, and a note for each skipped one. Explicit choices must be installed."""
    use_unpacked_programs()
    chosen, skipped = [], []
    for product in (products[name] for name in names or products):
        reason = f"{product.program.name}. Not installed: {product.program.install_hint}."
        if product.program.version():
            chosen.append(product)
        elif names or product.program is RINGPOST:
            raise BenchError(f"cannot measure {reason}")
        else:
            skipped.append(f"- Skipped: {reason}")
            log(skipped[-1])
    return chosen, skipped


def upgrade_request(address, key):
    return (
        f"GET /?key={key} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        "Sec-WebSocket-Key: cGVlcmJlbmNoLWtleS0wMA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    ).encode()


class NodeAddresses(NamedTuple):
    client: Address
    peer: Address
    admin: Address


def start_ringpost(cluster, node, app, seeds, flags, launcher=()):
    """Without seeds, the node starts a ring at once. As its own seed, it would wait for others."""
    ports = [f"--listen={node.client}", f"--peer-listen={node.peer}", f"--admin-listen={node.admin}"]
    command = [os.environ["RINGPOST_BIN"], "proxy", f"--upstream={app}", "--key=query:key", "--threads=1"]
    join = [f"--seeds={','.join(map(str, seeds))}"] if seeds else []
    return cluster.start_server(*launcher, *command, *ports, *join, *flags)


def wait_for_ring(cluster, admin, is_complete):
    def is_settled():
        get(admin, "/readyz")
        return is_complete(sum(member["in_ring"] for member in json.loads(get(admin, "/v1/cluster"))["members"]))

    cluster.wait_until("the nodes agree on the ring", is_settled)


class Ringpost:
    program = RINGPOST

    def __init__(self, cluster, tls, large=False):
        self.cluster = cluster
        # The nodes are sidecars, because the entry node has no app. A sidecar must declare its delay.
        self.flags = ["--handoff-delay=3s"]
        if tls:
            self.flags.append(f"--cluster-secret-file={cluster.write('secret', secrets.token_hex())}")
        self.peers, self.admins = [], []
        self.entry = None

    def start_node(self, address, app):
        server = self._start(address, app)
        wait_for_ring(self.cluster, self.admins[-1], lambda members: members > 0)
        return server

    def route(self, nodes):
        # Nothing listens at this node's upstream, so it stays off the ring and forwards everything.
        self.entry = self.entry or self._start(self.cluster.nodes[0], self.cluster.new_address())
        for admin in self.admins:
            wait_for_ring(self.cluster, admin, lambda members: members == len(nodes))

    def delivery(self):
        return self.admins[-1], "/v1/keys/{key}/"

    def _start(self, address, app):
        node = NodeAddresses(address, self.cluster.new_address(), self.cluster.new_address())
        server = start_ringpost(self.cluster, node, app, self.peers[:1], self.flags)
        self.peers.append(node.peer)
        self.admins.append(node.admin)
        return server


class Nginx:
    program = Program("nginx", ("nginx", "-v"), INSTALL_HINT)

    def __init__(self, cluster, tls, large=False):
        self.cluster = cluster
        self.large = large
        self.certificate = issue_certificate(cluster.folder, cluster.nodes) if tls else None
        self.entry = None

    def start_node(self, address, app):
        return self._start(self._configure(address, [app], accepts_tls=bool(self.certificate)))

    def route(self, nodes):
        config = self._configure(self.cluster.nodes[0], nodes, sends_tls=bool(self.certificate))
        if self.entry:
            self.entry.send_signal(signal.SIGHUP)
        else:
            self.entry = self._start(config)

    def delivery(self):
        return self.cluster.nodes[0], KEYED_PATH

    def _start(self, config):
        return self.cluster.start_server("nginx", "-e", "stderr", "-p", self.cluster.folder, "-c", config)

    def _configure(self, address, upstreams, accepts_tls=False, sends_tls=False):
        tuning = ""
        if self.certificate:
            tuning += NGINX_MUTUAL_TLS.format(*self.certificate)
        if self.large:
            tuning += NGINX_BUFFERS.format(LARGE_BUFFER_BYTES)
        # As root, nginx would give its worker to the group `nobody`, which Debian lacks.
        config = f"""
            {"user root;" if os.geteuid() == 0 else ""}
            daemon off;
            pid {address}.pid;
            worker_processes 1;
            events {{ worker_connections {2 * MAX_CLIENTS}; }}
            http {{
                access_log off;
                {" ".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))}
                ssl_protocols TLSv1.3;
                ssl_buffer_size 4k;
                proxy_ssl_protocols TLSv1.3;
                {tuning}
                client_max_body_size 0;
                proxy_request_buffering off;
                keepalive_requests 1000000;
                map $http_upgrade $connection_upgrade {{ default upgrade; "" ""; }}
                upstream next {{
                    hash $arg_key consistent;
                    {" ".join(f"server {upstream};" for upstream in upstreams)}
                    keepalive {MAX_CLIENTS};
                    keepalive_requests 1000000;
                }}
                server {{
                    listen {address} backlog=4096 {"ssl" if accepts_tls else ""};
                    location / {{
                        proxy_pass {"https" if sends_tls else "http"}://next;
                        proxy_http_version 1.1;
                        proxy_set_header Host $http_host;
                        proxy_set_header Upgrade $http_upgrade;
                        proxy_set_header Connection $connection_upgrade;
                        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                        proxy_read_timeout 1h;
                    }}
                }}
            }}
        """
        return self.cluster.write(f"{address.host}.conf", config)


class HAProxy:
    program = Program("HAProxy", ("haproxy", "-v"), INSTALL_HINT)

    def __init__(self, cluster, tls, large=False):
        self.cluster = cluster
        self.tuning = f"global\n tune.bufsize {LARGE_BUFFER_BYTES}" if large else ""
        self.bind_flags = self.server_flags = ""
        if tls:
            issued = issue_certificate(cluster.folder, cluster.nodes)
            bundle = cluster.write("bundle.pem", issued.cert_file.read_text() + issued.key_file.read_text())
            self.bind_flags = f"ssl crt {bundle} ca-file {issued.ca_file} verify required"
            # By default, HAProxy 3.5 sends the Host header as SNI, and expects that name in the certificate.
            self.server_flags = f"{self.bind_flags} sni str(peerbench)"
        self.entry = None

    def start_node(self, address, app):
        return self._start(f"{address} {self.bind_flags}", [app])

    def route(self, nodes):
        # To reload, a new process takes over the port, and the old one keeps its connections.
        reload = ["-sf", self.entry.pid] if self.entry else []
        self.entry = self._start(self.cluster.nodes[0], [f"{node} {self.server_flags}" for node in nodes], *reload)

    def delivery(self):
        return self.cluster.nodes[0], KEYED_PATH

    def _start(self, bind, upstreams, *flags):
        servers = (f"server n{index} {upstream} {HAPROXY_SERVER_FLAGS}\n" for index, upstream in enumerate(upstreams))
        return start_haproxy(self.cluster, bind, "".join(servers) + self.tuning, *flags)


def start_haproxy(cluster, bind, more_config, *flags, launcher=()):
    config = f"""
        global
            nbthread 1
            maxconn {MAX_CLIENTS}
        listen proxy
            bind {bind}
            mode http
            http-reuse always
            option forwardfor
            option redispatch 1
            timeout connect 5s
            timeout client 30s
            timeout server 30s
            timeout tunnel 1h
            balance url_param key
            hash-type consistent
    """
    path = cluster.write(f"{len(cluster.servers)}.cfg", f"{config}{more_config}\n")
    return cluster.start_server(*launcher, "haproxy", "-db", "-f", path, *flags)


PROXIES = {"ringpost": Ringpost, "nginx": Nginx, "haproxy": HAProxy}
