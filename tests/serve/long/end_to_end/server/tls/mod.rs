//! TLS on the client port (`--tls-cert`), on the admin port (`--admin-tls-cert`), and for outbound
//! HTTPS requests (`--https-ca`).

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

mod admin;
mod backend;
mod client;
mod outbound;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use client::{Authority, TlsClient};
use ringpost::client::{Client, Error, Event, Options, Recipient, RootCertificates, SendOptions};
use ringpost_testkit::node::run;
use ringpost_testkit::{Cluster, Node, TIMEOUT, holds_for, http, wait_until};
use rustls::{HandshakeKind, ProtocolVersion};
use serde_json::json;

/// A node that serves TLS on its client port, and the paths of its certificate and key.
struct TlsNode {
    cluster: Cluster,
    authority: Authority,
    cert: PathBuf,
    key: PathBuf,
}

impl TlsNode {
    fn start(flags: &[&str]) -> Self {
        let cluster = Cluster::reserve(1).with(flags);
        let authority = Authority::new();
        let file = |name: &str| cluster.directory.join(name);
        let cert = file("cert.pem");
        let key = file("key.pem");
        let cluster = {
            let paths = [&cert, &key].map(|path: &PathBuf| path.display().to_string());
            cluster.with(&["--tls-cert", &paths[0], "--tls-key", &paths[1]])
        };
        let mut server = Self {
            cluster,
            authority,
            cert,
            key,
        };
        server.renew();
        server.cluster = server.cluster.started();
        server
    }

    /// Installs a new certificate and returns it in DER form.
    fn renew(&self) -> Vec<u8> {
        let issued = self.authority.issue(self.cluster.ip);
        write(&self.key, &issued.key_pem);
        write(&self.cert, &issued.cert_pem);
        issued.cert_der
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn connect(&self) -> TlsClient {
        TlsClient::connect(
            self.node().listen,
            &self.authority.client(rustls::DEFAULT_VERSIONS),
        )
        .expect("a handshake")
    }
}

/// Replaces a file atomically, as certificate renewal tools do.
fn write(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

#[test]
fn serves_tls_1_2_and_1_3_with_session_resumption() {
    let server = TlsNode::start(&[]);
    let node = server.node();
    for (version, number) in [
        (&rustls::version::TLS12, ProtocolVersion::TLSv1_2),
        (&rustls::version::TLS13, ProtocolVersion::TLSv1_3),
    ] {
        let config = server.authority.client(&[version]);
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut client = TlsClient::connect(node.listen, &config).unwrap();
            assert_eq!(client.tls().protocol_version(), Some(number));
            assert_eq!(client.tls().alpn_protocol(), Some(&b"http/1.1"[..]));
            assert_eq!(client.tls().handshake_kind(), Some(expected));
            let welcome = client.upgrade("/ws?user=alice");
            assert_eq!(welcome["type"], "welcome", "{welcome}");
            // Use nearly the maximum size, so that each message spans several TLS records.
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
fn proxy_header_may_precede_the_tls_handshake() {
    let server = TlsNode::start(&["--trusted-proxies", "127.0.0.1"]);
    let node = server.node();
    let config = server.authority.client(rustls::DEFAULT_VERSIONS);
    for header in [
        "PROXY TCP4 192.0.2.1 10.0.0.1 4711 443\r\n",
        "PROXY UNKNOWN\r\n",
        "",
    ] {
        let mut tcp = TcpStream::connect(node.listen).unwrap();
        tcp.write_all(header.as_bytes()).unwrap();
        let mut client = TlsClient::over(tcp, &config).unwrap();
        assert_eq!(client.upgrade("/ws?user=alice")["type"], "welcome");
        client.close();
    }
}

#[test]
fn node_with_a_certificate_advertises_wss() {
    let server = TlsNode::start(&[]);
    let view = server.node().view().expect("the node responds");
    let url = format!("wss://{}", server.node().listen);
    assert_eq!(
        view.member("n1").expect("the node is a member")["url"],
        url.as_str()
    );
    let response = server.connect().get("/locate?user=alice");
    let located = response.json()["url"].as_str().unwrap().to_owned();
    assert_eq!(located, format!("{url}/ws?user=alice&hop=1"));
}

#[test]
fn plain_http_and_failed_tls_handshakes_are_rejected_and_counted() {
    let server = TlsNode::start(&[]);
    let node = server.node();
    let errors = || node.metric("ringpost_tls_errors_total");
    // Plain HTTP.
    let rejection = http::get(node.listen, "/ws?user=alice").expect("a response");
    assert_eq!(rejection.status, 400);
    assert!(
        rejection.text().contains("use wss:// or https://"),
        "{rejection:?}"
    );
    wait_until(TIMEOUT, "the error is counted", || errors() == 1);
    // A client that offers only HTTP/2.
    let mut config = (*server.authority.client(rustls::DEFAULT_VERSIONS)).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let rejection = TlsClient::connect(node.listen, &config.into()).map(drop);
    assert!(
        rejection
            .unwrap_err()
            .to_string()
            .contains("NoApplicationProtocol")
    );
    wait_until(TIMEOUT, "the error is counted", || errors() == 2);
    // A connection that closes before the handshake.
    drop(TcpStream::connect(node.listen).unwrap());
    wait_until(TIMEOUT, "the error is counted", || errors() == 3);
    server.connect().upgrade("/ws?user=alice");
}

#[test]
fn certificate_reload_keeps_existing_connections_open() {
    let server = TlsNode::start(&[]);
    let node = server.node();
    let mut early = server.connect();
    early.upgrade("/ws?user=alice");
    let before = early.certificate();
    let current_cert = || server.connect().certificate();
    // A key that does not match the certificate is logged and counted, but never used.
    write(
        &server.key,
        &server.authority.issue(server.cluster.ip).key_pem,
    );
    wait_until(TIMEOUT, "the error is counted", || {
        node.metric("ringpost_key_reload_errors_total") == 1
    });
    assert_eq!(current_cert(), before);
    let new = server.renew();
    assert_ne!(new, before);
    wait_until(TIMEOUT, "the certificate is replaced", || {
        current_cert() == new
    });
    early.assert_alive();
    // The node counts a reload only after switching to the new certificate.
    wait_until(TIMEOUT, "the reload is counted once", || {
        node.metric("ringpost_key_reloads_total") == 1
    });
}

#[test]
fn handshake_timeout_includes_the_tls_handshake() {
    let server = TlsNode::start(&["--handshake-timeout", "3s"]);
    let node = server.node();
    for silent in [&b""[..], b"\x16\x03\x01"] {
        let start = Instant::now();
        let mut stream = TcpStream::connect(node.listen).unwrap();
        stream.write_all(silent).unwrap();
        stream.set_read_timeout(Some(2 * TIMEOUT)).unwrap();
        // The node may send an alert before it closes the connection.
        let _ = stream.read_to_end(&mut Vec::new());
        let elapsed = start.elapsed();
        assert!(elapsed > Duration::from_millis(2_500), "{elapsed:?}");
        // The configured timeout applied, not the default.
        assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
    }
    // The timeout also covers a client that completes the TLS handshake but never sends a request.
    let start = Instant::now();
    assert!(
        server.connect().is_closed_by_server(),
        "the node closes the connection"
    );
    assert!(start.elapsed() < Duration::from_secs(10));
    let mut client = server.connect();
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
fn client_that_stops_reading_is_disconnected_over_tls() {
    // A client that stops reading also ignores pings, so keep heartbeats out of the way.
    let server = TlsNode::start(&["--heartbeat-interval", "10m", "--heartbeat-timeout", "2s"]);
    let node = server.node();
    let mut bob = server.connect();
    bob.upgrade("/ws?user=bob");
    let mut alice = server.connect();
    alice.upgrade("/ws?user=alice");
    let resident = node.resident_kib();
    let body = "x".repeat(48 * 1024);
    let mut failure = || {
        alice.send(
            &json!({"type": "send", "id": "m", "qos": 0, "to": {"user": "bob"}, "body": body}),
        );
        alice.expect("receipt")["error"]["code"].take()
    };
    assert!(
        (0..1_000).any(|_| !failure().is_null()),
        "no message is dropped"
    );
    wait_until(TIMEOUT, "bob is disconnected", || failure() == "offline");
    let growth = node.resident_kib().saturating_sub(resident);
    assert!(growth < 24 * 1024, "{growth} KiB");
    assert_eq!(bob.read_to_close(), Some(4413));
    alice.assert_alive();
}

#[test]
fn cli_uses_tls_and_trusts_only_the_given_ca() {
    let server = TlsNode::start(&[]);
    let node = format!("wss://{}", server.node().listen);
    let ca = server.cluster.directory.join("ca.pem");
    write(&ca, &server.authority.pem());
    let ca = ca.display().to_string();
    let send = ["send", "--node", &node, "--from", "a", "--to", "b", "hi"];
    let (output, succeeded) = run(&[&send[..], &["--ca", &ca]].concat());
    assert!(
        succeeded && output.contains(r#""status":"accepted""#),
        "{output}"
    );
    let (output, succeeded) = run(&["locate", "--node", &node, "--ca", &ca, "b"]);
    assert!(succeeded && output.contains(&node), "{output}");
    for mode in ["closed", "idle"] {
        let bench = [
            "bench", "--node", &node, "--ca", &ca, "--mode", mode, "--json",
        ];
        let few = "--connections 20 --senders 2 --receivers 2 --duration 2s --warmup 0";
        let few: Vec<_> = few.split(' ').collect();
        let (output, succeeded) = run(&[&bench[..], &few].concat());
        assert!(succeeded, "{mode}: {output}");
    }
    // Without `--ca`, the command does not trust the test's CA.
    let (output, succeeded) = run(&send);
    assert!(!succeeded && output.is_empty(), "{output}");
    let other_ca = server.cluster.directory.join("other-ca.pem");
    write(&other_ca, &Authority::new().pem());
    let other_ca = other_ca.display().to_string();
    let (output, succeeded) = run(&[&send[..], &["--ca", &other_ca]].concat());
    assert!(!succeeded && output.is_empty(), "{output}");
    let (output, succeeded) = run(&[&send[..], &["--ca", "/no/such/file"]].concat());
    assert!(!succeeded && output.is_empty(), "{output}");
}

#[test]
fn rust_client_uses_tls_and_trusts_only_the_given_ca() {
    let server = TlsNode::start(&[]);
    let node = format!("wss://{}", server.node().listen);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut options = Options::for_user("alice");
        let rejected = Client::connect(&node, options.clone()).await.unwrap_err();
        assert!(matches!(rejected, Error::Connect { .. }), "{rejected}");
        let roots = RootCertificates::from_pem(server.authority.pem().as_bytes());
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
fn invalid_certificates_and_keys_are_rejected_at_startup() {
    let cluster = Cluster::reserve(1);
    let authority = Authority::new();
    let good = authority.issue(cluster.ip);
    let another = authority.issue(cluster.ip);
    let cert = cluster.directory.join("c");
    let key = cluster.directory.join("k");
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
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "{stderr}");
        assert!(stderr.contains(&format!("{flag} = ")), "{flag}: {stderr}");
        assert!(!leaked.iter().any(|part| stderr.contains(part)), "{stderr}");
    }
}
