//! Stored messages between users, across connection and node failures.

use ringpost::client::{Client, Event, Position, Recipient, SendOptions};

use super::cluster::Cluster;
use super::load::{Reader, Writer};
use super::proxy::Proxy;
use super::{connected, event, fast_options, message, wait_until, with_timeout};

fn bob() -> Recipient {
    Recipient::user("bob")
}

fn with_id(id: &str) -> SendOptions {
    SendOptions::default().id(id)
}

/// Sends a message to Bob. Returns the number of nodes that store it, and whether it was a
/// duplicate.
async fn send(client: &Client, body: &str, options: SendOptions) -> (u32, bool) {
    let receipt = with_timeout("a receipt", client.send(&bob(), body, options)).await;
    let receipt = receipt.unwrap();
    (receipt.replicas, receipt.duplicate)
}

fn accepted(duplicate: bool) -> (u32, bool) {
    (2, duplicate)
}

/// Returns the `recovered` field of the next `Connected` event.
async fn recovered(client: &Client) -> Option<bool> {
    event(client, "a welcome", |event| match event {
        Event::Connected { recovered, .. } => Some(recovered),
        _ => None,
    })
    .await
}

#[tokio::test]
async fn delivers_to_an_offline_user_later_and_notifies_the_sender() {
    let cluster = Cluster::start().await;
    let alice = cluster.client("alice").await;
    for id in ["m1", "m2", "m3"] {
        let mut options = with_id(id);
        options.notify = true;
        assert_eq!(send(&alice, id, options).await, accepted(false));
    }
    let bob = cluster.client("bob").await;
    let mut offsets = Vec::new();
    for id in ["m1", "m2", "m3"] {
        let message = message(&bob).await;
        assert_eq!((message.id.as_str(), message.from.as_str()), (id, "alice"));
        offsets.push(message.position.unwrap().offset);
    }
    assert!(offsets.is_sorted_by(|one, next| one < next), "{offsets:?}");
    for id in ["m1", "m2", "m3"] {
        let read = event(&alice, "the notice", |event| match event {
            Event::Delivered { id, user } => Some((id, user)),
            _ => None,
        });
        assert_eq!(read.await, (id.to_owned(), "bob".to_owned()));
    }
    with_timeout("the close", bob.close()).await;

    // Acked messages are not redelivered, and a retried send is reported as a duplicate.
    assert_eq!(send(&alice, "m1", with_id("m1")).await, accepted(true));
    assert_eq!(send(&alice, "m4", with_id("m4")).await, accepted(false));
    let bob = cluster.client("bob").await;
    assert_eq!(message(&bob).await.id, "m4");
}

#[tokio::test]
async fn resumes_from_a_position_or_the_first_unacked_message() {
    let cluster = Cluster::start().await;
    let alice = cluster.client("alice").await;
    for id in ["m1", "m2", "m3"] {
        send(&alice, id, with_id(id)).await;
    }
    let client = |resume: Option<Position>| {
        let mut options = fast_options("bob");
        options.auto_ack = false;
        options.resume = resume;
        let url = cluster.urls().remove(0);
        async move { Client::connect(&url, options).await.unwrap() }
    };
    let first = client(None).await;
    assert_eq!(recovered(&first).await, None);
    assert_eq!(message(&first).await.id, "m1");
    let position = first.position();
    drop(first);

    let second = client(position.clone()).await;
    assert_eq!(recovered(&second).await, Some(true));
    assert_eq!(message(&second).await.id, "m2");
    assert_eq!(message(&second).await.id, "m3");
    drop(second);

    let third = client(None).await;
    for id in ["m1", "m2", "m3"] {
        let message = message(&third).await;
        assert_eq!(message.id, id);
        if id == "m2" {
            third.ack(message.position.unwrap());
        }
    }
    with_timeout("the close", third.close()).await;
    assert_eq!(message(&client(None).await).await.id, "m3");
    // Resuming from a position also replays acked messages.
    assert_eq!(message(&client(position).await).await.id, "m2");

    let lost = client(Some(Position::new("no-such-epoch", 7))).await;
    assert_eq!(recovered(&lost).await, Some(false));
}

/// Connects a user to their owner through a proxy.
async fn behind_a_proxy(cluster: &Cluster, user: &str) -> (Client, Proxy) {
    let probe = cluster.client(user).await;
    let node = connected(&probe).await;
    with_timeout("the close", probe.close()).await;
    let proxy = Proxy::start(&cluster.url_of(&node)).await;
    let client = Client::connect(&proxy.url(), fast_options(user)).await;
    (client.unwrap(), proxy)
}

#[tokio::test]
async fn delivers_once_in_order_across_dropped_connections() {
    let cluster = Cluster::start().await;
    let (alice, to_alice) = behind_a_proxy(&cluster, "alice").await;
    let (bob, to_bob) = behind_a_proxy(&cluster, "bob").await;
    let alice = Writer::start("alice", alice, self::bob());
    let mut bob = Reader::new(bob);
    let cuts = [(true, false), (false, true), (true, true)];
    for (cut_alice, cut_bob) in cuts.into_iter().cycle().take(6) {
        bob.read_more(20).await;
        let before = (alice.client.stats().reconnects, bob.nodes.len());
        if cut_alice {
            to_alice.cut();
        }
        if cut_bob {
            to_bob.cut();
            bob.until("bob is back", |bob| bob.nodes.len() > before.1)
                .await;
        }
        wait_until("alice is back", async || {
            !cut_alice || alice.client.stats().reconnects > before.0
        })
        .await;
    }
    bob.read_more(20).await;
    bob.assert_received_all([alice]).await;
}

/// Connects Bob and starts two writers that send to him, one on his node and one on another.
async fn under_load(cluster: &Cluster) -> (Reader, Vec<Writer>) {
    let mut bob = Reader::new(cluster.client("bob").await);
    bob.until("a welcome", |bob| !bob.nodes.is_empty()).await;
    let writers = vec![
        Writer::start(
            "at his node",
            cluster.client_at(bob.node()).await,
            self::bob(),
        ),
        Writer::start(
            "at another",
            cluster.client_not_at(bob.node()).await,
            self::bob(),
        ),
    ];
    bob.read_more(50).await;
    cluster.wait_replicated().await;
    (bob, writers)
}

#[tokio::test]
async fn delivers_once_in_order_across_an_owner_crash() {
    let mut cluster = Cluster::start().await;
    let (mut bob, writers) = under_load(&cluster).await;
    let before = bob.node().to_owned();
    drop(cluster.take(&before));
    bob.until("bob is at another node", |bob| bob.node() != before)
        .await;
    bob.read_more(100).await;
    bob.assert_received_all(writers).await;
}

#[tokio::test]
async fn delivers_once_in_order_across_an_owner_drain() {
    let mut cluster = Cluster::start().await;
    let (mut bob, writers) = under_load(&cluster).await;
    let before = bob.node().to_owned();
    let node = cluster.take(&before);
    let draining = tokio::spawn(async move { node.drain().await });
    bob.until("bob is at another node", |bob| bob.node() != before)
        .await;
    bob.read_more(100).await;
    with_timeout("the drain", draining).await.unwrap();
    bob.read_more(100).await;
    bob.assert_received_all(writers).await;
}

#[tokio::test]
async fn offline_messages_survive_an_owner_crash() {
    let mut cluster = Cluster::start().await;
    let bob = cluster.client("bob").await;
    let owner = connected(&bob).await;
    with_timeout("the close", bob.close()).await;
    let alice = cluster.client_not_at(&owner).await;
    for id in ["m1", "m2", "m3"] {
        assert_eq!(send(&alice, id, with_id(id)).await, accepted(false));
    }
    drop(cluster.take(&owner));
    let bob = cluster.client("bob").await;
    for id in ["m1", "m2", "m3"] {
        assert_eq!(message(&bob).await.id, id);
    }
    // The new owner still deduplicates the old IDs, and re-replicates the old messages.
    cluster.wait_for_members(2).await;
    cluster.wait_replicated().await;
    assert_eq!(send(&alice, "m1", with_id("m1")).await, accepted(true));
    assert_eq!(send(&alice, "m4", with_id("m4")).await, accepted(false));
    assert_eq!(message(&bob).await.id, "m4");
}
