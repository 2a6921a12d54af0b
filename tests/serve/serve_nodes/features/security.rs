//! Tokens, access rules, rate limits and TLS.

use ringpost::client::{Client, Event, Options, Recipient, RootCertificates, SendOptions};
use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::{Cluster, Handshake, TIMEOUT, background_runtime};
use serde_json::json;

use super::{session, write_file};

#[test]
fn a_token_identifies_the_user_and_the_rules_limit_its_rooms() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = Cluster::reserve(1)
        .with(&["--jwt-keys", keys.name()])
        .with_rules("[[room]]\nname = \"home:{user}\"\njoin = \"anyone\"\n")
        .started();
    let connect = |issuer: &Issuer| {
        let token = issuer.sign(&json!({"sub": "ann", "exp": now() + 600}));
        Handshake::to(&format!("ws://{}/ws", cluster.nodes[0].listen))
            .header("Authorization", &format!("Bearer {token}"))
            .connect()
    };
    let forged = connect(&Issuer::new("k"));
    assert_eq!(forged.err().map(|response| response.status), Some(401));

    let mut ann = connect(&issuer).unwrap();
    assert_eq!(ann.expect("welcome")["user"], "ann");
    let mut join = |room| ann.request(&json!({"type": "join", "id": room, "room": room}));
    assert_eq!(join("home:ann")["status"], "joined");
    assert_eq!(join("home:bob")["error"]["code"], "not_allowed");
}

#[test]
fn messages_over_the_rate_limit_are_rejected_and_counted() {
    let cluster = Cluster::of(1, &["--message-rate", "1", "--message-burst", "3"]);
    let node = &cluster.nodes[0];
    let mut ann = session(node, "ann");
    for number in 0..5 {
        ann.send_stored("bob", &number.to_string(), "1");
    }
    let receipts = (0..5).map(|_| outcome(&ann.expect("receipt")));
    let rejected = receipts.filter(|code| code == "rate_limited").count() as u64;
    assert!((1..=2).contains(&rejected), "{rejected}");
    assert_eq!(node.metric("ringpost_rate_limited_total"), rejected);
}

#[test]
fn the_rust_client_connects_over_tls_only_if_it_trusts_the_certificate() {
    let cluster = Cluster::reserve(1);
    let issued = rcgen::generate_simple_self_signed([cluster.ip.to_string()]).unwrap();
    let cert = write_file(&cluster, "cert.pem", &issued.cert.pem());
    let key = write_file(&cluster, "key.pem", &issued.signing_key.serialize_pem());
    let cluster = cluster
        .with(&["--tls-cert", &cert, "--tls-key", &key])
        .started();
    let url = format!("wss://{}", cluster.nodes[0].listen);
    let talk = async {
        let mut options = Options::for_user("ann");
        assert!(Client::connect(&url, options.clone()).await.is_err());
        options.root_certificates =
            RootCertificates::from_pem(issued.cert.pem().as_bytes()).unwrap();
        let ann = Client::connect(&url, options).await.unwrap();
        let to = Recipient::user("ann");
        ann.send(&to, "hello", SendOptions::default())
            .await
            .unwrap();
        loop {
            if let Event::Message(message) = ann.next().await.unwrap() {
                break message.body;
            }
        }
    };
    let body =
        background_runtime().block_on(async { tokio::time::timeout(3 * TIMEOUT, talk).await });
    assert_eq!(body.unwrap(), r#""hello""#);
}

#[test]
fn only_nodes_with_the_cluster_secret_can_join() {
    let mut cluster = Cluster::reserve(3).with_seeds(2);
    let ours = write_file(&cluster, "ours", &"a".repeat(32));
    let theirs = write_file(&cluster, "theirs", &"b".repeat(32));
    for (node, file) in cluster.nodes.iter_mut().zip([ours.clone(), ours, theirs]) {
        node.args.extend(["--cluster-secret-file".to_owned(), file]);
    }
    cluster.start_in_order(&[0, 1]);
    cluster.wait_settled(3 * TIMEOUT);
    let [ann, bob] = [0, 1].map(|index| cluster.user_of(index, "user"));
    let mut sender = session(&cluster.nodes[0], &ann);
    assert_eq!(sender.store_accepted(&bob, "m", "1"), 2);

    cluster.nodes[2].start();
    cluster.nodes[2].wait_for_log("a TLS handshake with a peer failed");
    let view = cluster.nodes[0].view().unwrap().0;
    assert_eq!(view["members"].as_array().unwrap().len(), 2, "{view}");
}
