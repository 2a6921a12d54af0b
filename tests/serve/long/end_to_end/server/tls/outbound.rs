//! Outbound HTTPS: webhooks, authorization callbacks and key fetches.

use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, date_time_ymd};
use ringpost_testkit::issuer::{Issuer, sign_with_secret};
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, wait_until};
use serde_json::json;

use super::backend::Backend;
use super::client::{Authority, Issued};
use super::write;

/// Configures `cluster` to pass `url` as `flag` and to trust the CA `trusted`. Also returns the
/// path of the CA certificate.
fn with_https_url(
    cluster: Cluster,
    flag: &str,
    url: &str,
    trusted: &Authority,
) -> (Cluster, PathBuf) {
    let file = |name: &str| cluster.directory.join(name);
    let ca = file("ca.pem");
    let secret = file("secret");
    write(&ca, &trusted.pem());
    write(&secret, "whsec_SecretOfTheTestedBackend");
    let [ca_flag, secret] = [&ca, &secret].map(|path| path.display().to_string());
    let cluster = cluster.with(&[flag, url, "--https-ca", &ca_flag]);
    (cluster.with(&["--webhook-secret-file", &secret]), ca)
}

/// Issues a certificate that the node must reject.
type Issue = fn(&Authority, &Cluster) -> Issued;

/// Opens and closes a session, which produces two webhook events.
fn connect_and_close(node: &Node) {
    let mut client = Client::connect(&node.url("alice")).expect("101");
    client.expect("welcome");
    client.close();
}

#[test]
fn webhooks_use_https_and_survive_a_ca_rotation() {
    let cluster = Cluster::reserve(1);
    let authority = Authority::new();
    let backend = Backend::start(cluster.ip, &authority.issue(cluster.ip));
    let url = format!("https://{}/hooks?of=test", backend.address);
    let (cluster, ca) = with_https_url(cluster, "--webhook-url", &url, &authority);
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let wait_for_sent = |count: u64| {
        wait_until(3 * TIMEOUT, "all events are sent", || {
            node.metric("ringpost_webhook_sent_total") == count
        });
    };
    for round in 1..=3 {
        connect_and_close(node);
        wait_for_sent(2 * round);
    }
    let requests = backend.requests();
    assert!(requests[0].1.contains(r#""user":"alice""#), "{requests:?}");
    assert_eq!(requests[0].0, "POST /hooks?of=test HTTP/1.1");
    assert_eq!(backend.connections(), 1, "the node reuses its connection");

    let successor = Authority::new();
    backend.renew(&successor.issue(cluster.ip));
    write(&ca, &successor.pem());
    wait_until(TIMEOUT, "the node reloads the file", || {
        node.metric("ringpost_key_reloads_total") == 1
    });
    connect_and_close(node);
    wait_for_sent(8);
    assert_eq!(
        backend.connections(),
        2,
        "the node must not reuse a connection verified against the old CA"
    );
}

#[test]
fn rejected_certificate_is_logged_and_events_are_sent_after_renewal() {
    let authority = Authority::new();
    let cases: [(Issue, &str); 3] = [
        (
            |_, cluster| Authority::new().issue(cluster.ip),
            "its certificate is not signed by a trusted CA; set --https-ca",
        ),
        (
            |authority, _| {
                let names = vec!["hooks.example".to_owned()];
                authority.issue_with(&CertificateParams::new(names).unwrap())
            },
            "but for hooks.example",
        ),
        (
            |authority, cluster| {
                let mut params = CertificateParams::new(vec![cluster.ip.to_string()]).unwrap();
                params.not_before = date_time_ymd(2020, 1, 1);
                params.not_after = date_time_ymd(2020, 2, 1);
                authority.issue_with(&params)
            },
            "its certificate expired",
        ),
    ];
    for (issue, words) in cases {
        let cluster = Cluster::reserve(1);
        let backend = Backend::start(cluster.ip, &issue(&authority, &cluster));
        let url = format!("https://{}", backend.address);
        let (cluster, _) = with_https_url(cluster, "--webhook-url", &url, &authority);
        let cluster = cluster.started();
        let node = &cluster.nodes[0];
        connect_and_close(node);
        let prefix = format!("no connection to {}: ", backend.address);
        wait_until(TIMEOUT, &format!("the log contains: {words}"), || {
            let log = node.log_text();
            log.lines()
                .any(|line| line.contains(&prefix) && line.contains(words))
        });
        assert!(node.metric("ringpost_webhook_requests_retried_total") > 0);
        assert_eq!(backend.requests(), []);
        backend.renew(&authority.issue(cluster.ip));
        wait_until(3 * TIMEOUT, "all events are sent", || {
            node.metric("ringpost_webhook_sent_total") == 2
        });
    }
}

#[test]
fn authorization_callbacks_use_https_with_a_host_name() {
    let authority = Authority::new();
    let named = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let backend = Backend::start([127, 0, 0, 1].into(), &authority.issue_with(&named));
    let url = format!("https://localhost:{}/access", backend.address.port());
    let cluster = Cluster::reserve(1).with_rules("[[room]]\nname = \"*\"\njoin = \"backend\"");
    let (cluster, ca) = with_https_url(cluster, "--access-url", &url, &Authority::new());
    let jwt_secret = cluster.directory.join("jwt");
    write(&jwt_secret, JWT_SECRET);
    let cluster = cluster.with(&["--jwt-secret-file", path(&jwt_secret)]);
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let url = format!("ws://{}/ws?token={}", node.listen, token("alice"));
    let mut alice = Client::connect(&url).expect("101");
    alice.expect("welcome");
    let mut join = |id: &str| {
        alice.send_json(&json!({"type": "join", "id": id, "room": "lobby"}));
        alice.reply_to(id, TIMEOUT)
    };
    let rejected = join("j1");
    assert_eq!(rejected["error"]["code"], "unreachable", "{rejected}");
    assert_eq!(node.metric("ringpost_callbacks_failed_total"), 1);
    node.wait_for_log("no connection to localhost:");
    write(&ca, &authority.pem());
    wait_until(TIMEOUT, "the node reloads the file", || {
        node.metric("ringpost_key_reloads_total") == 1
    });
    let joined = join("j2");
    assert_eq!(joined["status"], "joined", "{joined}");
    assert_eq!(backend.requests()[0].0, "POST /access HTTP/1.1");
}

const JWT_SECRET: &str = "a secret of the issuer, 32 bytes";

fn token(user: &str) -> String {
    let claims = json!({"sub": user, "exp": 4_000_000_000_u64});
    sign_with_secret(JWT_SECRET, &claims)
}

fn path(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

#[test]
fn keys_are_only_fetched_from_a_trusted_server() {
    let cluster = Cluster::reserve(1);
    let issuer = Issuer::new("k");
    let authority = Authority::new();
    let ca = cluster.directory.join("ca.pem");
    let provider = Backend::start(cluster.ip, &Authority::new().issue(cluster.ip));
    provider.respond_with(json!({"keys": [issuer.jwk()]}).to_string());
    write(&ca, &authority.pem());
    let url = format!("https://{}/keys", provider.address);
    let ca = ca.display().to_string();
    let cluster = cluster
        .with(&["--jwt-keys", &url, "--https-ca", &ca])
        .started();
    let node = &cluster.nodes[0];
    let status = || {
        node.get(&format!("/locate?token={}", issuer.token("alice", 60)))
            .status
    };
    assert_eq!(status(), 503);
    node.wait_for_log("its certificate is not signed by a trusted CA; set --https-ca");
    provider.renew(&authority.issue(cluster.ip));
    wait_until(3 * TIMEOUT, "the node has the keys", || status() == 200);
}
