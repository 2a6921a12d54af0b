//! The client with a cluster of three nodes: redirects, drains, crashes and load balancers.

use std::collections::HashSet;

use ringpost::client::{Client, Event, Options, Recipient, SendError, SendOptions};
use ringpost::config::Redirect;
use serde_json::value::RawValue;

use super::cluster::Cluster;
use super::proxy::Proxy;
use super::{connected, hasty, message, soon};

#[tokio::test]
async fn a_user_is_found_from_every_node_and_gets_the_body_unchanged() {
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
    let receipt = soon("the receipt", alice.send(&to, &body, options)).await;
    assert_eq!(receipt.unwrap().copies, 0);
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
    soon("the close", bob.close()).await;
    assert_eq!(bob.next().await, None);
}

#[tokio::test]
async fn a_drain_moves_a_client_without_losing_or_repeating_messages() {
    let mut cluster = Cluster::start().await;
    let bob = cluster.client("bob").await;
    let before = connected(&bob).await;
    let alice = cluster.client_not_at(&before).await;
    let node = cluster.take(&before);
    let draining = tokio::spawn(async move { node.drain().await });

    let to = Recipient::user("bob");
    let mut got = Vec::new();
    let mut sent = Vec::new();
    let mut after = None;
    let mut left = 50;
    soon("the move, and 50 messages after it", async {
        while left > 0 {
            let number = sent.len();
            let options = SendOptions::at_most_once();
            match alice.send(&to, &number, options).await {
                Ok(_) => sent.push(number),
                // The new owner may not know the session yet, and refuses the message.
                Err(error) if error.is_definite() => continue,
                Err(error) => panic!("{error}"),
            }
            while got.len() < sent.len() {
                match bob.next().await.unwrap() {
                    Event::Message(message) => got.push(message.json::<usize>().unwrap()),
                    Event::Connected { node, .. } => after = Some(node),
                    Event::Disconnected { error, .. } => panic!("disconnected: {error}"),
                    _ => {}
                }
            }
            if after.is_some() {
                left -= 1;
            }
        }
    })
    .await;
    assert_eq!(got, sent);
    assert_ne!(after, Some(before));
    soon("the drain", draining).await.unwrap();
    let receipt = alice.send(&to, "still there?", SendOptions::at_most_once());
    assert!(soon("the receipt", receipt).await.is_ok());
    assert_eq!(message(&bob).await.body, r#""still there?""#);
    assert_eq!(bob.stats().reconnects, 1);
}

#[tokio::test]
async fn a_client_whose_node_dies_reconnects_to_another_node() {
    let mut cluster = Cluster::start().await;
    let bob = cluster.client("bob").await;
    let before = connected(&bob).await;
    let alice = cluster.client_not_at(&before).await;
    drop(cluster.take(&before));
    let after = connected(&bob).await;
    assert_ne!(after, before);
    cluster.settled(2).await;

    let to = Recipient::user("bob");
    let received = soon("a message gets through", async {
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
async fn behind_a_load_balancer_clients_are_never_redirected_and_survive_drains() {
    let mut cluster = Cluster::start_with(|config| config.redirect = Redirect::Never).await;
    let balancer = Proxy::among(&cluster.urls()).await;
    let connect = async |user| Client::connect(&balancer.url(), hasty(user)).await.unwrap();
    // The clients are at different nodes, and at least one of these does not own its user.
    let (alice, bob) = (connect("alice").await, connect("bob").await);
    let to = Recipient::user("bob");
    let mut sent = 0;
    for drained in [None, Some("n1"), Some("n2")] {
        let draining = drained.map(|id| {
            let node = cluster.take(id);
            tokio::spawn(async move { node.drain().await })
        });
        for _ in 0..20 {
            let receipt = alice.send(&to, &sent, SendOptions::default());
            soon("the receipt", receipt).await.unwrap();
            assert_eq!(message(&bob).await.body, sent.to_string());
            sent += 1;
        }
        if let Some(draining) = draining {
            soon("the drain", draining).await.unwrap();
        }
    }
    let redirects = alice.stats().redirects + bob.stats().redirects;
    assert_eq!(redirects, 0);
    assert!(alice.stats().reconnects + bob.stats().reconnects > 0);
}
