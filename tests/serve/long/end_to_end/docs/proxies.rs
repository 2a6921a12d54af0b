//! Runs the configurations from `docs/operations/proxies.md` in real proxies, changing only
//! addresses, ports and directories.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use ringpost_server::client_paths;
use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::wait::{TIMEOUT, scaled, wait_until, within};
use ringpost_testkit::{Cluster, Signal, skipped};
use serde_json::json;

use super::many_clients::{Kind, ManyClients};
use super::markdown::{read, root};
use super::sandbox::Sandbox;
use super::snippets::{accepting_tokens, signed};

/// Returns how long a client may stay disconnected. A slow machine gets at most twice as long, so
/// that the tests still catch a proxy that keeps avoiding a restarted node.
fn outage_max() -> Duration {
    let time = Duration::from_secs(4);
    scaled(time).min(2 * time)
}

/// The source address of the proxies, and of most clients.
const PROXY: &str = "127.0.0.1";

/// The top-level nginx configuration, which includes the documented file.
const NGINX: &str = "
daemon off;
pid nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    include ringpost.conf;
}";

/// The top-level Caddy configuration, which imports the documented file and makes Caddy use the
/// test's CA and directory.
const CADDY: &str = "
{
	admin off
	auto_https disable_redirects
	skip_install_trust
	storage file_system caddy
	default_bind IP
	pki {
		ca local {
			root {
				cert ca.pem
				key ca.key
			}
		}
	}
}
import Caddyfile";

/// A proxy covered by the page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proxy {
    Nginx,
    Haproxy,
    /// `HAProxy` in TCP mode, with TLS terminated by the nodes.
    HaproxyForTcp,
    Caddy,
    Traefik,
}

impl Proxy {
    const fn name(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::Haproxy | Self::HaproxyForTcp => "haproxy",
            Self::Caddy => "caddy",
            Self::Traefik => "traefik",
        }
    }

    /// Returns how many attempts a client may need to open an HTTP stream.
    ///
    /// Go's reverse proxy closes the request body when the response starts. If it has not read that
    /// body to the end yet, it also closes its connection to the node. On a busy machine, this cuts
    /// off a few percent of streams.
    const fn stream_attempts(self) -> u32 {
        match self {
            Self::Caddy | Self::Traefik => 6,
            Self::Nginx | Self::Haproxy | Self::HaproxyForTcp => 1,
        }
    }

    /// Returns the proxy's arguments, and any files that it needs besides the documented ones.
    const fn arguments(self) -> (&'static str, &'static [(&'static str, &'static str)]) {
        match self {
            Self::Nginx => ("-p . -c main.conf -e stderr", &[("main.conf", NGINX)]),
            Self::Haproxy => ("-db -f haproxy.cfg", &[]),
            Self::HaproxyForTcp => ("-db -f tcp.cfg", &[]),
            Self::Caddy => (
                "run --adapter caddyfile --config main.caddy",
                &[("main.caddy", CADDY)],
            ),
            Self::Traefik => ("--configFile=traefik.yml", &[]),
        }
    }

    /// Locates the proxy's executable. `.ci/run tools` unpacks the proxies into `target/proxies`,
    /// and `RINGPOST_PROXIES` overrides that directory.
    fn program(self) -> Option<PathBuf> {
        let folder = folder();
        let own = ["usr/sbin", "usr/bin", "bin"].map(|name| folder.join(name));
        let path = std::env::var_os("PATH").unwrap_or_default();
        // Non-root users may not have `/usr/sbin` in their `PATH`.
        let system = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let mut candidates = own
            .into_iter()
            .chain(system)
            .map(|directory| directory.join(self.name()));
        candidates.find(|program| program.is_file())
    }
}

fn folder() -> PathBuf {
    let named = std::env::var_os("RINGPOST_PROXIES");
    named.map_or_else(|| root().join("target/proxies"), PathBuf::from)
}

/// Three nodes behind a proxy.
struct Fixture {
    sandbox: Sandbox,
    /// The proxy's URL.
    url: String,
}

impl Fixture {
    /// Starts the nodes and the proxy. If `with_paths` is set, each node advertises its own path,
    /// and otherwise all nodes advertise the same URL. Returns `None` if the proxy is not
    /// installed.
    fn start(proxy: Proxy, with_paths: bool) -> Option<Self> {
        let Some(program) = proxy.program() else {
            skipped(&format!("{} is missing (RINGPOST_PROXIES)", proxy.name()));
            return None;
        };
        let mut sandbox = Sandbox::new(accepting_tokens(Cluster::reserve(3)));
        write_certificates(&sandbox);
        let [at, ..] = free_addresses(sandbox.cluster.ip);
        let url = format!("wss://{at}");
        let tls = [
            ("--tls-cert", "chat.example.pem"),
            ("--tls-key", "chat.example.key"),
        ];
        let tls =
            tls.map(|(flag, file)| [flag.to_owned(), sandbox.path(file).display().to_string()]);
        for node in &mut sandbox.cluster.nodes {
            let path = if with_paths {
                format!("/{}", node.id)
            } else {
                String::new()
            };
            // Clients on the same machine are exempt from limits by default.
            let flags = format!(
                "--advertise-url {url}{path} --trusted-proxies {PROXY} \
                 --exempt-networks 192.0.2.0/24 --handshake-rate 1 --handshake-burst 3"
            );
            node.args.extend(flags.split(' ').map(ToOwned::to_owned));
            if proxy == Proxy::HaproxyForTcp {
                node.args.extend(tls.iter().flatten().cloned());
            }
        }
        sandbox.cluster.start_in_order(&[0, 1, 2]);
        sandbox.cluster.wait_settled(3 * TIMEOUT);
        for block in read("docs/operations/proxies.md").blocks {
            if let Some(name) = block.value("file") {
                sandbox.write(name, &localized(&block.text, &sandbox, at));
            }
        }
        let (arguments, files) = proxy.arguments();
        for (name, text) in files {
            sandbox.write(name, &text.replace("IP", &sandbox.cluster.ip.to_string()));
        }
        // `.ci/run tools` unpacks the shared libraries next to the executable.
        let libraries = format!(
            "LD_LIBRARY_PATH=$(echo '{}'/usr/lib/*-linux-*)",
            folder().display()
        );
        let command = format!("{libraries} exec '{}' {arguments}", program.display());
        let mut running = sandbox.start(&command);
        wait_until(3 * TIMEOUT, "the proxy listens", || {
            let output = running.output();
            assert!(running.status().is_none(), "the proxy exited:\n{output}");
            TcpStream::connect(at).is_ok()
        });
        Some(Self { sandbox, url })
    }

    /// Asserts that the nodes rate-limit each client by its real address, even if it spoofs
    /// `X-Forwarded-For`.
    fn assert_forwards_client_addresses(&mut self) {
        let url = self.url.replace("wss:", "https:");
        let mut curl_from = |from: &str| {
            let curl = "curl -s --cacert ca.pem -o /dev/null -w '%{http_code} ' -H 'X-Forwarded-For: 192.0.2.7'";
            let mut running = self.sandbox.start(&format!(
                "{curl} --interface {from} '{url}/locate?n=[1-30]' || true"
            ));
            wait_until(3 * TIMEOUT, "curl exits", || running.status().is_some());
            running.output()
        };
        // Without a token, the requests get 401 until they exceed the limit, and 429 after that.
        let [first, second] = ["127.0.0.5", "127.0.0.6"].map(&mut curl_from);
        for statuses in [first, second] {
            assert!(
                statuses.starts_with("401 ") && statuses.contains("429 "),
                "{statuses}"
            );
        }
    }

    /// Asserts that every client-facing path works under each of `prefixes`. The replies in
    /// streaming responses are short, so they never arrive if the proxy buffers them.
    fn assert_forwards_all_paths(&mut self, proxy: Proxy, prefixes: &[&str]) {
        self.sandbox.write("paths.mjs", include_str!("paths.mjs"));
        let token = signed(json!({"sub": "walker", "users": {"*": "w"}}));
        let url = self.url.replace("wss:", "https:");
        let urls = prefixes.iter().map(|prefix| format!("{url}{prefix}"));
        let paths = client_paths().join(",");
        let urls = urls.collect::<Vec<_>>().join(" ");
        let attempts = proxy.stream_attempts();
        let command = format!(
            "STREAM_ATTEMPTS={attempts} NODE_EXTRA_CA_CERTS=ca.pem node paths.mjs {token} {paths} {urls}"
        );
        let mut running = self.sandbox.start(&command);
        let exited = within(3 * TIMEOUT, || running.status().is_some());
        let works = exited.is_some() && running.status().is_some_and(|status| status.success());
        assert!(works, "the last path listed failed:\n{}", running.output());
    }

    /// Drains and restarts a node.
    fn restart(&mut self, index: usize) {
        let cluster = &mut self.sandbox.cluster;
        cluster.nodes[index].signal(Signal::Terminate);
        let status = cluster.nodes[index].wait_exit(4 * TIMEOUT);
        assert!(status.success(), "{status}");
        cluster.nodes[index].start();
        cluster.wait_settled(3 * TIMEOUT);
    }
}

/// Substitutes the test's addresses and directories into a documented configuration file.
fn localized(text: &str, sandbox: &Sandbox, at: SocketAddr) -> String {
    let mut text = text.replace("/etc/ssl/", "").replace("/etc/traefik/", "");
    for (number, node) in (1..).zip(&sandbox.cluster.nodes) {
        text = text.replace(&format!("10.0.0.{number}:7001"), &node.listen.to_string());
    }
    // The listen addresses for nginx, HAProxy, Caddy and Traefik.
    for (documented, port) in [
        ("listen 443 ", "443"),
        ("bind :443", ":443"),
        ("\nchat.example {", "chat.example"),
        ("\":443\"", ":443"),
    ] {
        text = text.replace(documented, &documented.replace(port, &at.to_string()));
    }
    text
}

/// Writes certificates and keys for the proxy and for a CA that the clients trust.
fn write_certificates(sandbox: &Sandbox) {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "an authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let [authority_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let authority = params.self_signed(&authority_key).expect("a certificate");
    sandbox.write("ca.pem", &authority.pem());
    sandbox.write("ca.key", &authority_key.serialize_pem());
    let issuer = Issuer::new(params, authority_key);
    let mut params = CertificateParams::new([sandbox.cluster.ip.to_string()]).expect("an address");
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    let certificate = certificate.pem();
    let key = key.serialize_pem();
    sandbox.write("chat.example.pem", &certificate);
    sandbox.write("chat.example.key", &key);
    sandbox.write("chat.example.both.pem", &(certificate + &key));
}

/// Restarts a node while clients built on three libraries, one of which cannot follow redirects,
/// are connected through the proxy. Then exercises every client-facing path.
fn assert_serves_clients(proxy: Proxy) {
    let kinds = [Kind::Websockets, Kind::Ws, Kind::Node];
    if !kinds.into_iter().all(Kind::can_run) {
        return;
    }
    let with_paths = proxy != Proxy::HaproxyForTcp;
    let Some(mut fixture) = Fixture::start(proxy, with_paths) else {
        return;
    };
    let mut clients = ManyClients::start(&mut fixture.sandbox, &fixture.url, &kinds, 3);
    fixture.restart(1);
    if with_paths {
        clients.wait_until_on_owners(&fixture.sandbox);
    }
    clients.finish(&fixture.sandbox, outage_max());
    fixture.assert_forwards_all_paths(proxy, if with_paths { &["", "/n2"] } else { &[""] });
    if cfg!(target_os = "linux") {
        fixture.assert_forwards_client_addresses();
    }
}

#[test]
fn documented_command_for_a_node_behind_a_proxy_is_valid() {
    let mut sandbox = Sandbox::new(Cluster::reserve(1));
    for name in ["cluster-secret", "jwt-secret"] {
        sandbox.write(name, &"0123456789abcdef".repeat(4));
    }
    let blocks = read("docs/operations/proxies.md").blocks;
    let command = blocks.iter().find(|block| block.language == "sh");
    let command = command.expect("a command").text.trim_end();
    let mut running = sandbox.start(&format!("{command} --check"));
    wait_until(TIMEOUT, "the configuration is checked", || {
        running.status().is_some()
    });
    let status = running.status().expect("an exit status");
    assert!(status.success(), "{}", running.output());
}

#[test]
fn nginx_serves_clients_while_a_node_restarts() {
    assert_serves_clients(Proxy::Nginx);
}

#[test]
fn haproxy_serves_clients_while_a_node_restarts() {
    assert_serves_clients(Proxy::Haproxy);
}

#[test]
fn haproxy_in_tcp_mode_serves_clients_while_a_node_restarts() {
    assert_serves_clients(Proxy::HaproxyForTcp);
}

#[test]
fn caddy_serves_clients_while_a_node_restarts() {
    assert_serves_clients(Proxy::Caddy);
}

#[test]
fn traefik_serves_clients_while_a_node_restarts() {
    assert_serves_clients(Proxy::Traefik);
}

#[test]
fn a_hundred_clients_behind_one_url_survive_a_rolling_restart() {
    let kinds = [Kind::Websockets, Kind::Ws, Kind::Node, Kind::Chromium];
    if !kinds.into_iter().all(Kind::can_run) {
        return;
    }
    let Some(mut fixture) = Fixture::start(Proxy::Nginx, false) else {
        return;
    };
    let clients = ManyClients::start(&mut fixture.sandbox, &fixture.url, &kinds, 25);
    for index in 0..3 {
        fixture.restart(index);
    }
    clients.finish(&fixture.sandbox, outage_max());
}
