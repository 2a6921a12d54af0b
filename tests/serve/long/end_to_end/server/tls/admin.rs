//! TLS on the admin port (`--admin-tls-cert` and `--admin-tls-key`).

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::CertificateParams;
use ringpost_testkit::node::{built_binary, run};
use ringpost_testkit::{Cluster, Node, TIMEOUT, http, wait_until};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::client::{Authority, Issued, TlsClient};
use super::write;

/// A node that serves TLS on its admin port.
struct Admin {
    cluster: Cluster,
    authority: Authority,
}

impl Admin {
    fn start() -> Self {
        let cluster = Cluster::reserve(1);
        let [cert, key] = ["cert.pem", "key.pem"].map(|name| {
            let path = cluster.directory.join(name);
            path.display().to_string()
        });
        let cluster = cluster.with(&["--admin-tls-cert", &cert, "--admin-tls-key", &key]);
        let mut admin = Self {
            cluster,
            authority: Authority::new(),
        };
        admin.install(&admin.authority.issue(admin.cluster.ip));
        admin.cluster.start_in_order(&[0]);
        // Health probes also work over plain HTTP.
        wait_until(TIMEOUT, "the node is ready", || {
            admin.node().get_admin("/readyz").status == 200
        });
        admin
    }

    fn install(&self, certificate: &Issued) {
        write(
            &self.cluster.directory.join("key.pem"),
            &certificate.key_pem,
        );
        write(
            &self.cluster.directory.join("cert.pem"),
            &certificate.cert_pem,
        );
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    /// Connects with ALPN restricted to HTTP/1.1.
    fn connect(&self) -> TlsClient {
        let mut config = (*self.authority.client(rustls::DEFAULT_VERSIONS)).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        TlsClient::connect(self.node().admin, &config.into()).expect("a handshake")
    }

    /// Runs `ringpost status` against the node's `https://` URL. Returns stdout and stderr.
    fn status(&self, trusted: &Authority) -> (String, String) {
        let ca = self.cluster.directory.join("ca.pem");
        write(&ca, &trusted.pem());
        let mut command = std::process::Command::new(built_binary());
        command.args([
            "status",
            "--node",
            &format!("https://{}", self.node().admin),
        ]);
        let output = command.arg("--ca").arg(ca).output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    }
}

#[test]
fn admin_port_requires_tls_except_for_probes() {
    let admin = Admin::start();
    let node = admin.node();
    for path in ["/v1/cluster", "/metrics", "/"] {
        let rejected = node.get_admin(path);
        assert_eq!(rejected.status, 400, "{path}: {rejected:?}");
        assert!(rejected.text().contains("use https://"), "{rejected:?}");
        assert_eq!(admin.connect().get(path).status, 200, "{path}");
    }
    let plain = node.admin.to_string();
    assert!(run(&["health", "--ready", "--node", &plain]).1);
    let rejected = http::call(node.admin, ("POST", "/v1/send"), &[], b"{}").unwrap();
    assert_eq!(rejected.status, 400, "{rejected:?}");
    drop(std::net::TcpStream::connect(node.admin).unwrap());
    wait_until(TIMEOUT, "the failed handshake is counted", || {
        let metrics = admin.connect().get("/metrics").text();
        metrics.contains("ringpost_admin_tls_errors_total 1\n")
    });
}

#[test]
fn cli_verifies_the_admin_certificate() {
    let admin = Admin::start();
    let (output, error) = admin.status(&admin.authority);
    assert!(output.contains("seen by   n1"), "{output}{error}");
    let (output, error) = admin.status(&Authority::new());
    assert!(output.is_empty(), "{output}");
    assert!(error.contains("set --ca to its root"), "{error}");
    // Rotate the certificate while the node is running, starting with one for the wrong host name.
    let names = vec!["n1.example".to_owned()];
    let params = CertificateParams::new(names).unwrap();
    admin.install(&admin.authority.issue_with(&params));
    wait_until(TIMEOUT, "the new certificate is rejected", || {
        let (_, error) = admin.status(&admin.authority);
        error.contains("but for n1.example")
    });
    let renewed = admin.authority.issue(admin.cluster.ip);
    admin.install(&renewed);
    wait_until(TIMEOUT, "the valid certificate is accepted", || {
        admin.status(&admin.authority).0.contains("seen by   n1")
    });
    assert_eq!(admin.connect().certificate(), renewed.cert_der);
}

#[test]
fn the_api_works_over_http2() {
    let admin = Admin::start();
    let address = admin.node().admin;
    let mut config = (*admin.authority.client(rustls::DEFAULT_VERSIONS)).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::from(address.ip());
        let stream = connector.connect(name, stream).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::get(format!("https://{address}/v1/cluster"));
        let request = request.body(Empty::<Bytes>::new()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
    });
}
