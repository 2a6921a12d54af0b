//! Tests the client against a three-node cluster: redirects, drains, crashes and load balancers.

use std::collections::HashSet;

use ringpost::client::{Client, Event, Options, Recipient, SendError, SendOptions};
use ringpost::config::Redirect;
use serde_json::value::RawValue;

use super::cluster::Cluster;
use super::proxy::Proxy;
use super::{connected, fast_options, message, with_timeout};

#[tokio::test]
async fn reaches_the_owner_from_any_node_and_delivers_the_body_verbatim() {
    let cluster = Cluster::start().await;
    let mut nodes = HashSet::new();
    let mut redirects = 0;
    for url in cluster.urls() {
        let bob = Client::connect(&url, Options::for_user("bob"))
            .await
            .unwrap();
        nodes.insert(connected(&bob).await);
        redirects += bob.stats().redirects;
    }
    assert_eq!((nodes.len(), redirects), (1, 2), "{nodes:?}");

    let bob = cluster.client("bob").await;
    let alice = cluster.client_not_at(nodes.iter().next().unwrap()).await;
    let body: Box<RawValue> = serde_json::from_str(r#"{"n": 1.0e2,  "x":[]}"#).unwrap();
    let options = SendOptions::at_most_once().id("m1");
    let to = Recipient::user("bob");
    let receipt = with_timeout("the receipt", alice.send(&to, &body, options)).await;
    assert_eq!(receipt.unwrap().replicas, 0);
    let message = message(&bob).await;
    assert_eq!(message.body, body.get());
    assert_eq!((message.id.as_str(), message.position), ("m1", None));

    let online = alice.presence(&["bob", "nobody"]).await.unwrap();
    assert_eq!((online["bob"], online["nobody"]), (true, false));
    let nobody = Recipient::user("nobody");
    let options = SendOptions::at_most_once();
    match alice.send(&nobody, "x", options).await {
        Err(SendError::Failed(failure)) => assert_eq!(failure.code, "offline"),
        other => panic!("{other:?}"),
    }
    with_timeout("the close", bob.close()).await;
    assert_eq!(bob.next().await, None);
}

#[tokio::test]
async fn drain_moves_the_client_without_loss_or_duplicates() {
    let mut cluster = Cluster::start().await;
    let bob = cluster.client("bob").await;
    let before = connected(&bob).await;
    let alice = cluster.client_not_at(&before).await;
    let node = cluster.take(&before);
    let draining = tokio::spawn(async move { node.drain().await });

    let to = Recipient::user("bob");
    let mut received = Vec::new();
    let mut sent = Vec::new();
    let mut after = None;
    let mut remaining = 50;
    with_timeout("the move, and 50 messages after it", async {
        while remaining > 0 {
            let number = sent.len();
            let options = SendOptions::at_most_once();
            match alice.send(&to, &number, options).await {
                Ok(_) => sent.push(number),
                // The new owner rejects the message if it has not seen the session yet.
                Err(error) if error.is_definite() => continue,
                Err(error) => panic!("{error}"),
            }
            while received.len() < sent.len() {
                match bob.next().await.unwrap() {
                    Event::Message(message) => received.push(message.json::<usize>().unwrap()),
                    Event::Connected { node, .. } => after = Some(node),
                    Event::Disconnected { error, .. } => panic!("disconnected: {error}"),
                    _ => {}
                }
            }
            if after.is_some() {
                remaining -= 1;
            }
        }
    })
    .await;
    assert_eq!(received, sent);
    assert_ne!(after, Some(before));
    with_timeout("the drain", draining).await.unwrap();
    let receipt = alice.send(&to, "still there?", SendOptions::at_most_once());
    assert!(with_timeout("the receipt", receipt).await.is_ok());
    assert_eq!(message(&bob).await.body, r#""still there?""#);
    assert_eq!(bob.stats().reconnects, 1);
}

#[tokio::test]
async fn reconnects_to_another_node_after_a_crash() {
    let mut cluster = Cluster::start().await;
    let bob = cluster.client("bob").await;
    let before = connected(&bob).await;
    let alice = cluster.client_not_at(&before).await;
    drop(cluster.take(&before));
    let after = connected(&bob).await;
    assert_ne!(after, before);
    cluster.wait_for_members(2).await;

    let to = Recipient::user("bob");
    let received = with_timeout("a message gets through", async {
        loop {
            let options = SendOptions::at_most_once();
            match alice.send(&to, "back?", options).await {
                Ok(_) => return message(&bob).await,
                Err(SendError::Failed(failure)) if failure.retry => {}
                Err(error) => panic!("{error}"),
            }
        }
    })
    .await;
    assert_eq!(received.body, r#""back?""#);
}

#[tokio::test]
async fn survives_drains_behind_a_load_balancer_without_redirects() {
    let mut cluster = Cluster::start_with(|config| config.redirect = Redirect::Never).await;
    let balancer = Proxy::load_balancer(&cluster.urls()).await;
    let connect = async |user| {
        Client::connect(&balancer.url(), fast_options(user))
            .await
            .unwrap()
    };
    // The clients land on different nodes, at least one of which does not own its user.
    let alice = connect("alice").await;
    let bob = connect("bob").await;
    let to = Recipient::user("bob");
    let mut sent = 0;
    for drained in [None, Some("n1"), Some("n2")] {
        let draining = drained.map(|id| {
            let node = cluster.take(id);
            tokio::spawn(async move { node.drain().await })
        });
        for _ in 0..20 {
            let receipt = alice.send(&to, &sent, SendOptions::default());
            with_timeout("the receipt", receipt).await.unwrap();
            assert_eq!(message(&bob).await.body, sent.to_string());
            sent += 1;
        }
        if let Some(draining) = draining {
            with_timeout("the drain", draining).await.unwrap();
        }
    }
    let redirects = alice.stats().redirects + bob.stats().redirects;
    assert_eq!(redirects, 0);
    assert!(alice.stats().moves + bob.stats().moves > 0);
}
