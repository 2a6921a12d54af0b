//! TLS on real processes: for clients (`--tls-cert`), at the admin address (`--admin-tls-cert`), and at the `https://`
//! URLs that nodes call (`--https-ca`).

// Clippy does not see these helpers as test code.
#![allow(clippy::unwrap_used)]

mod admin;
mod backend;
mod calls;
mod client;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use client::{Authority, Secure};
use ringpost::client::{Client, Error, Event, Options, Recipient, RootCertificates, SendOptions};
use ringpost_testkit::node::run;
use ringpost_testkit::{Cluster, Node, PATIENCE, holds_for, http, wait_until};
use rustls::{HandshakeKind, ProtocolVersion};
use serde_json::json;

/// A node with a certificate, and the paths of its files.
struct Served {
    cluster: Cluster,
    authority: Authority,
    cert: PathBuf,
    key: PathBuf,
}

impl Served {
    fn start(flags: &[&str]) -> Self {
        let cluster = Cluster::reserve(1).with(flags);
        let authority = Authority::new();
        let file = |name: &str| cluster.directory.join(name);
        let (cert, key) = (file("cert.pem"), file("key.pem"));
        let cluster = {
            let paths = [&cert, &key].map(|path: &PathBuf| path.display().to_string());
            cluster.with(&["--tls-cert", &paths[0], "--tls-key", &paths[1]])
        };
        let mut served = Self {
            cluster,
            authority,
            cert,
            key,
        };
        served.renew();
        served.cluster = served.cluster.started();
        served
    }

    /// Gives the node a new certificate and returns it.
    fn renew(&self) -> Vec<u8> {
        let issued = self.authority.issue(self.cluster.ip);
        write(&self.key, &issued.key_pem);
        write(&self.cert, &issued.cert_pem);
        issued.cert_der
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn connect(&self) -> Secure {
        Secure::connect(
            self.node().listen,
            &self.authority.client(rustls::DEFAULT_VERSIONS),
        )
        .expect("a handshake")
    }
}

/// Replaces a file atomically, like tools that renew certificates.
fn write(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

#[test]
fn clients_are_served_over_tls_1_2_and_1_3_and_resume_their_tls_sessions() {
    let served = Served::start(&[]);
    let node = served.node();
    for (version, number) in [
        (&rustls::version::TLS12, ProtocolVersion::TLSv1_2),
        (&rustls::version::TLS13, ProtocolVersion::TLSv1_3),
    ] {
        let config = served.authority.client(&[version]);
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut client = Secure::connect(node.listen, &config).unwrap();
            assert_eq!(client.tls().protocol_version(), Some(number));
            assert_eq!(client.tls().alpn_protocol(), Some(&b"http/1.1"[..]));
            assert_eq!(client.tls().handshake_kind(), Some(expected));
            let welcome = client.upgrade("/ws?user=alice");
            assert_eq!(welcome["type"], "welcome", "{welcome}");
            // Near the maximum size, so that each message needs many TLS records.
            let body = "x".repeat(65_000);
            for id in ["m1", "m2", "m3"] {
                let id = format!("{id}-{number:?}-{expected:?}");
                client.send(&json!({"type": "send", "id": id, "qos": 0,
                    "to": {"user": "alice"}, "body": body}));
                let message = client.expect("message");
                assert_eq!(message["body"].as_str(), Some(&*body));
                assert_eq!(client.expect("receipt")["status"], "sent");
            }
            client.close();
        }
    }
    assert_eq!(node.metric("ringpost_tls_errors_total"), 0);
}

#[test]
fn a_proxy_header_may_come_before_the_tls_handshake() {
    let served = Served::start(&["--trusted-proxies", "127.0.0.1"]);
    let node = served.node();
    let config = served.authority.client(rustls::DEFAULT_VERSIONS);
    for header in [
        "PROXY TCP4 192.0.2.1 10.0.0.1 4711 443\r\n",
        "PROXY UNKNOWN\r\n",
        "",
    ] {
        let mut tcp = TcpStream::connect(node.listen).unwrap();
        tcp.write_all(header.as_bytes()).unwrap();
        let mut client = Secure::over(tcp, &config).unwrap();
        assert_eq!(client.upgrade("/ws?user=alice")["type"], "welcome");
        client.close();
    }
}

#[test]
fn a_node_with_a_certificate_sends_clients_to_wss() {
    let served = Served::start(&[]);
    let view = served.node().view().expect("the node answers");
    let url = format!("wss://{}", served.node().listen);
    assert_eq!(
        view.member("n1").expect("the node is a member")["url"],
        url.as_str()
    );
    let answer = served.connect().get("/locate?user=alice");
    let located = answer.json()["url"].as_str().unwrap().to_owned();
    assert_eq!(located, format!("{url}/ws?user=alice&hop=1"));
}

#[test]
fn plain_http_and_failed_tls_handshakes_are_rejected_and_counted() {
    let served = Served::start(&[]);
    let node = served.node();
    let errors = || node.metric("ringpost_tls_errors_total");
    // Plain HTTP.
    let rejection = http::get(node.listen, "/ws?user=alice").expect("an answer");
    assert_eq!(rejection.status, 400);
    assert!(
        rejection.text().contains("use wss:// or https://"),
        "{rejection:?}"
    );
    wait_until(PATIENCE, "the error is counted", || errors() == 1);
    // A client that offers only HTTP/2.
    let mut config = (*served.authority.client(rustls::DEFAULT_VERSIONS)).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let rejection = Secure::connect(node.listen, &config.into()).map(drop);
    assert!(
        rejection
            .unwrap_err()
            .to_string()
            .contains("NoApplicationProtocol")
    );
    wait_until(PATIENCE, "the error is counted", || errors() == 2);
    // A connection that ends without a handshake.
    drop(TcpStream::connect(node.listen).unwrap());
    wait_until(PATIENCE, "the error is counted", || errors() == 3);
    served.connect().upgrade("/ws?user=alice");
}

#[test]
fn a_changed_certificate_is_reloaded_and_open_connections_stay() {
    let served = Served::start(&[]);
    let node = served.node();
    let mut early = served.connect();
    early.upgrade("/ws?user=alice");
    let before = early.certificate();
    let shown = || served.connect().certificate();
    // A key that does not match the certificate is logged and counted, but not used.
    write(
        &served.key,
        &served.authority.issue(served.cluster.ip).key_pem,
    );
    wait_until(PATIENCE, "the error is counted", || {
        node.metric("ringpost_key_reload_errors_total") == 1
    });
    assert_eq!(shown(), before);
    let new = served.renew();
    assert_ne!(new, before);
    wait_until(PATIENCE, "the certificate is replaced", || shown() == new);
    early.assert_alive();
    // The node counts a reload after it uses the new certificate.
    wait_until(PATIENCE, "the reload is counted once", || {
        node.metric("ringpost_key_reloads_total") == 1
    });
}

#[test]
fn the_handshake_timeout_includes_the_tls_handshake() {
    let served = Served::start(&["--handshake-timeout", "3s"]);
    let node = served.node();
    for silent in [&b""[..], b"\x16\x03\x01"] {
        let start = Instant::now();
        let mut stream = TcpStream::connect(node.listen).unwrap();
        stream.write_all(silent).unwrap();
        stream.set_read_timeout(Some(2 * PATIENCE)).unwrap();
        // The node may send an alert before it closes the connection.
        let _ = stream.read_to_end(&mut Vec::new());
        let took = start.elapsed();
        assert!(took > Duration::from_millis(2_500), "{took:?}");
        // Less than the default timeout.
        assert!(took < Duration::from_secs(10), "{took:?}");
    }
    // The timeout also applies to a client that sends no request after the TLS handshake.
    let start = Instant::now();
    assert!(served.connect().ends(), "the node closes the connection");
    assert!(start.elapsed() < Duration::from_secs(10));
    let mut client = served.connect();
    client.upgrade("/ws?user=alice");
    holds_for(
        Duration::from_millis(3_500),
        "the session stays open",
        || {
            client.assert_alive();
            true
        },
    );
}

#[test]
fn a_client_that_does_not_read_is_disconnected_over_tls_as_well() {
    // A client that does not read answers no pings.
    let served = Served::start(&["--heartbeat-interval", "10m", "--heartbeat-timeout", "2s"]);
    let node = served.node();
    let mut bobs = served.connect();
    bobs.upgrade("/ws?user=bob");
    let mut alices = served.connect();
    alices.upgrade("/ws?user=alice");
    let resident = node.resident_kib();
    let body = "x".repeat(48 * 1024);
    let mut failure = || {
        alices.send(
            &json!({"type": "send", "id": "m", "qos": 0, "to": {"user": "bob"}, "body": body}),
        );
        alices.expect("receipt")["error"]["code"].take()
    };
    assert!(
        (0..1_000).any(|_| !failure().is_null()),
        "no message is dropped"
    );
    wait_until(PATIENCE, "bob is disconnected", || failure() == "offline");
    let grown = node.resident_kib().saturating_sub(resident);
    assert!(grown < 24 * 1024, "{grown} KiB");
    assert_eq!(bobs.read_to_close(), Some(4413));
    alices.assert_alive();
}

#[test]
fn commands_use_tls_and_trust_only_the_given_ca() {
    let served = Served::start(&[]);
    let node = format!("wss://{}", served.node().listen);
    let ca = served.cluster.directory.join("ca.pem");
    write(&ca, &served.authority.pem());
    let ca = ca.display().to_string();
    let send = ["send", "--node", &node, "--from", "a", "--to", "b", "hi"];
    let (said, done) = run(&[&send[..], &["--ca", &ca]].concat());
    assert!(done && said.contains(r#""status":"accepted""#), "{said}");
    let (said, done) = run(&["locate", "--node", &node, "--ca", &ca, "b"]);
    assert!(done && said.contains(&node), "{said}");
    for mode in ["closed", "idle"] {
        let bench = [
            "bench", "--node", &node, "--ca", &ca, "--mode", mode, "--json",
        ];
        let few = "--connections 20 --senders 2 --receivers 2 --duration 2s --warmup 0";
        let few: Vec<_> = few.split(' ').collect();
        let (said, done) = run(&[&bench[..], &few].concat());
        assert!(done, "{mode}: {said}");
    }
    // Without `--ca`, the command does not trust the test's CA.
    let (said, done) = run(&send);
    assert!(!done && said.is_empty(), "{said}");
    let stranger = served.cluster.directory.join("stranger.pem");
    write(&stranger, &Authority::new().pem());
    let stranger = stranger.display().to_string();
    let (said, done) = run(&[&send[..], &["--ca", &stranger]].concat());
    assert!(!done && said.is_empty(), "{said}");
    let (said, done) = run(&[&send[..], &["--ca", "/no/such/file"]].concat());
    assert!(!done && said.is_empty(), "{said}");
}

#[test]
fn the_rust_client_uses_tls_and_trusts_only_the_given_ca() {
    let served = Served::start(&[]);
    let node = format!("wss://{}", served.node().listen);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut options = Options::for_user("alice");
        let rejected = Client::connect(&node, options.clone()).await.unwrap_err();
        assert!(matches!(rejected, Error::Connect { .. }), "{rejected}");
        let roots = RootCertificates::from_pem(served.authority.pem().as_bytes());
        options.root_certificates = roots.unwrap();
        let alice = Client::connect(&node, options).await.unwrap();
        let body = "x".repeat(60_000);
        let to = Recipient::user("alice");
        let receipt = alice.send(&to, &body, SendOptions::default()).await;
        receipt.unwrap();
        loop {
            match alice.next().await.unwrap() {
                Event::Message(message) => {
                    assert_eq!(message.body.len(), body.len() + 2);
                    break;
                }
                Event::Ended(error) => panic!("{error}"),
                _ => {}
            }
        }
        alice.close().await;
    });
    assert!(RootCertificates::from_pem(b"").is_err());
}

#[test]
fn invalid_certificate_and_key_files_are_rejected_at_start() {
    let cluster = Cluster::reserve(1);
    let authority = Authority::new();
    let good = authority.issue(cluster.ip);
    let another = authority.issue(cluster.ip);
    let (cert, key) = (cluster.directory.join("c"), cluster.directory.join("k"));
    let node = &cluster.nodes[0];
    let in_one_line = good.key_pem.replace('\n', " ");
    let leaked = &good.key_pem.lines().nth(1).unwrap()[..16];
    let leaked = [
        leaked.to_owned(),
        format!("{:?}", leaked.as_bytes()).replace(['[', ']'], ""),
    ];
    for (certificate, private, flag) in [
        ("", &*good.key_pem, "tls-cert"),
        (&*good.key_pem, &good.key_pem, "tls-cert"),
        (
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            &good.key_pem,
            "tls-cert",
        ),
        (&*in_one_line, &good.key_pem, "tls-cert"),
        (&good.cert_pem, &in_one_line, "tls-key"),
        (&*good.cert_pem, "nothing", "tls-key"),
        (&good.cert_pem, &good.cert_pem, "tls-key"),
        (&good.cert_pem, &another.key_pem, "tls-key"),
    ] {
        fs::write(&cert, certificate).unwrap();
        fs::write(&key, private).unwrap();
        let mut command = node.command();
        command
            .arg("--tls-cert")
            .arg(&cert)
            .arg("--tls-key")
            .arg(&key);
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "{said}");
        assert!(said.contains(&format!("{flag} = ")), "{flag}: {said}");
        assert!(!leaked.iter().any(|part| said.contains(part)), "{said}");
    }
}
