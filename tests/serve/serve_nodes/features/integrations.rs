//! Webhooks, Centrifugo clients and embedded handlers.

use std::io::Read as _;
use std::net::TcpListener;

use ringpost::{Handler, Incoming, Node, Session, Verdict};
use ringpost_testkit::client::outcome;
use ringpost_testkit::cluster::embedded_configs;
use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::{
    Client, Cluster, TIMEOUT, backend, background_runtime, cluster_permit, scaled, wait_until,
};
use serde_json::json;

use super::{session, write_file};

#[test]
fn a_stored_message_is_posted_to_the_webhook() {
    let cluster = Cluster::reserve(1);
    let listener = TcpListener::bind((cluster.ip, 0)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let secret = write_file(&cluster, "secret", "SecretOfTheTestedBackend");
    let cluster = cluster
        .with(&[
            "--webhook-url",
            &url,
            "--webhook-secret-file",
            &secret,
            "--webhook-events=message",
        ])
        .started();
    session(&cluster.nodes[0], "ann").store_accepted("bob", "m", r#""for the backend""#);

    let mut stream = None;
    wait_until(scaled(TIMEOUT), "the node connects", || {
        stream = listener.accept().ok();
        stream.is_some()
    });
    let (mut stream, _) = stream.unwrap();
    stream.set_nonblocking(true).unwrap();
    let mut request = Vec::new();
    wait_until(scaled(TIMEOUT), "the message arrives", || {
        // This keeps whatever it has read when the socket would block.
        let _ = stream.read_to_end(&mut request);
        String::from_utf8_lossy(&request).contains("for the backend")
    });
    let request = String::from_utf8_lossy(&request);
    assert!(
        request.starts_with("POST /hook ") && request.contains("webhook-signature: v1,"),
        "{request}"
    );
}

#[test]
fn a_centrifugo_client_receives_what_a_backend_sends_to_its_channel() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = Cluster::of(1, &["--jwt-keys", keys.name()]);
    let node = &cluster.nodes[0];
    let mut client =
        Client::connect(&format!("ws://{}/connection/websocket", node.listen)).unwrap();
    client.send_json(&json!({"id": 1, "connect": {"token": issuer.token("ann", 600)}}));
    assert!(client.recv_json(TIMEOUT)["connect"].is_object());
    client.send_json(&json!({"id": 2, "subscribe": {"channel": "news"}}));
    assert!(client.recv_json(TIMEOUT)["subscribe"].is_object());
    backend::send(node, &[backend::message("shop", "news", "m", "sale")]);
    let push = &client.recv_json(TIMEOUT)["push"];
    assert_eq!(
        [&push["channel"], &push["pub"]["data"]],
        ["news", "sale"],
        "{push}"
    );
}

#[test]
fn an_embedded_handler_decides_which_messages_pass() {
    struct Polite;

    #[ringpost::async_trait]
    impl Handler for Polite {
        async fn on_message(&self, _: &Session, message: Incoming) -> Verdict {
            match message.body.text() {
                Some(text) if text.contains("damn") => Verdict::reject("mind your language"),
                _ => Verdict::Pass,
            }
        }
    }

    let _permit = cluster_permit();
    let runtime = background_runtime();
    let config = embedded_configs(1).remove(0);
    let node = runtime.block_on(Node::start_with(config, Polite)).unwrap();
    wait_until(scaled(3 * TIMEOUT), "the node is ready", || {
        node.why_not_ready().is_none()
    });
    let (mut ann, _) = Client::welcomed(&format!("{}/ws?user=ann", node.ready().url));
    ann.store_accepted("bob", "m1", r#""hello""#);
    assert_eq!(outcome(&ann.store("bob", "m2", r#""damn""#)), "not_allowed");
}
