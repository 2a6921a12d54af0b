//! Rooms, across connection and node failures.

use std::collections::BTreeSet;

use ringpost::client::{Client, Event, Joined, Recipient, SendError, SendOptions};

use super::cluster::Cluster;
use super::load::{Reader, Writer};
use super::proxy::Proxy;
use super::{connected, event, fast_options, message, wait_until, with_timeout};

fn lobby() -> Recipient {
    Recipient::room("lobby")
}

/// Sends a message and returns the number of nodes that store it.
async fn send(client: &Client, to: &Recipient, body: &str, options: SendOptions) -> u32 {
    let receipt = with_timeout("a receipt", client.send(to, body, options)).await;
    receipt.unwrap().replicas
}

async fn join(client: &Client, room: &str) -> Joined {
    with_timeout("the join", client.join(room)).await.unwrap()
}

/// Returns a room's owner, by connecting as a user with the same name and therefore the same owner.
async fn owner_of(cluster: &Cluster, room: &str) -> String {
    let probe = cluster.client(room).await;
    let node = connected(&probe).await;
    with_timeout("the close", probe.close()).await;
    node
}

#[tokio::test]
async fn room_messages_reach_only_current_subscribers() {
    let cluster = Cluster::start().await;
    let alice = cluster.client("alice").await;
    let bob = cluster.client("bob").await;
    let joined = join(&alice, "lobby").await;
    assert_eq!(joined.recovered, None);
    join(&bob, "lobby").await;
    let bob_joined = event(&alice, "bob", |event| match event {
        Event::Joined { room, user } => Some((room, user)),
        _ => None,
    });
    assert_eq!(bob_joined.await, ("lobby".to_owned(), "bob".to_owned()));

    let carol = cluster.client("carol").await;
    let sent = send(&carol, &lobby(), "hi", SendOptions::default()).await;
    assert_eq!(sent, 2);
    for client in [&alice, &bob] {
        let received = message(client).await;
        assert_eq!(
            (received.room(), received.from.as_str()),
            (Some("lobby"), "carol")
        );
        assert_eq!(received.body, r#""hi""#);
        assert_eq!(client.room_position("lobby"), received.position);
    }
    // A sender who is in the room also receives the message, unless echo is disabled.
    send(
        &bob,
        &lobby(),
        "quiet",
        SendOptions::default().without_echo(),
    )
    .await;
    send(&bob, &lobby(), "loud", SendOptions::at_most_once()).await;
    // Stored and transient messages are not ordered relative to each other.
    let mut unordered = [message(&alice).await.body, message(&alice).await.body];
    unordered.sort();
    assert_eq!(unordered, [r#""loud""#, r#""quiet""#]);
    assert_eq!(message(&bob).await.body, r#""loud""#);

    with_timeout("the leave", bob.leave("lobby")).await.unwrap();
    assert_eq!(bob.room_position("lobby"), None);
    let left = event(&alice, "bob", |event| match event {
        Event::Left { user, .. } => Some(user),
        _ => None,
    });
    assert_eq!(left.await, "bob");
    send(&carol, &lobby(), "later", SendOptions::default()).await;
    assert_eq!(message(&alice).await.body, r#""later""#);

    let stored = with_timeout("the history", bob.history("room:lobby", None, 2))
        .await
        .unwrap();
    let bodies: Vec<String> = stored
        .messages
        .iter()
        .map(|message| message.json().unwrap())
        .collect();
    assert_eq!(bodies, ["quiet", "later"]);
    assert!(stored.more);

    // Bob catches up, except for the message that this session sent without echo.
    let again = bob.join_since("lobby", &joined.position);
    assert_eq!(
        with_timeout("the join", again).await.unwrap().recovered,
        Some(true)
    );
    for body in ["hi", "later"] {
        assert_eq!(message(&bob).await.json::<String>().unwrap(), body);
    }
}

#[tokio::test]
async fn lists_room_presence_by_page_or_in_full() {
    let cluster = Cluster::start().await;
    let mut clients = Vec::new();
    for user in ["alice", "bob", "carol"] {
        let client = cluster.client(user).await;
        join(&client, "lobby").await;
        clients.push(client);
    }
    let observer = cluster.client("dave").await;
    wait_until("all three users are listed", async || {
        let page = observer.room_page("lobby", None).await.unwrap();
        page.count == 3 && page.next.is_none()
    })
    .await;
    let users = with_timeout("the list of users", observer.room_presence("lobby")).await;
    let users: BTreeSet<String> = users.unwrap().into_iter().collect();
    assert_eq!(users, ["alice", "bob", "carol"].map(str::to_owned).into());
    let page = with_timeout("a page", observer.room_page("lobby", Some("alice"))).await;
    assert_eq!(page.unwrap().users, ["bob", "carol"]);
}

#[tokio::test]
async fn broadcasts_reach_all_clients_only_if_enabled() {
    let cluster = Cluster::start_with(|config| config.clients_may_broadcast = true).await;
    let alice = cluster.client("alice").await;
    let bob = cluster.client("bob").await;
    let sent = send(&alice, &Recipient::Everyone, "all", SendOptions::default()).await;
    assert_eq!(sent, 0);
    for client in [&alice, &bob] {
        let received = message(client).await;
        assert_eq!(
            (received.stream.as_str(), received.position),
            ("everyone", None)
        );
    }
    drop(cluster);

    let cluster = Cluster::start().await;
    let alice = cluster.client("alice").await;
    let rejected = alice.send(&Recipient::Everyone, "all", SendOptions::default());
    let rejected = with_timeout("the receipt", rejected).await.unwrap_err();
    assert!(
        matches!(&rejected, SendError::Failed(failure) if !failure.retry),
        "{rejected}"
    );
}

/// Connects a user that `node` owns, and joins the lobby.
async fn subscriber_at(cluster: &Cluster, node: &str) -> Reader {
    let mut reader = Reader::new(cluster.client_at(node).await);
    join(&reader.client, "lobby").await;
    reader.nodes.push(node.to_owned());
    reader
}

#[tokio::test]
async fn dropped_connections_under_load_cause_no_loss_or_duplicates() {
    let cluster = Cluster::start().await;
    let probe = cluster.client("bob").await;
    let node = connected(&probe).await;
    with_timeout("the close", probe.close()).await;
    let proxy = Proxy::start(&cluster.url_of(&node)).await;
    let bob = Client::connect(&proxy.url(), fast_options("bob"))
        .await
        .unwrap();
    join(&bob, "lobby").await;
    let mut bob = Reader::new(bob);
    let writer = Writer::start("alice", cluster.client("alice").await, lobby());
    for _ in 0..6 {
        bob.read_more(20).await;
        let before = bob.nodes.len();
        proxy.cut();
        bob.until("bob is back", |bob| bob.nodes.len() > before)
            .await;
    }
    bob.read_more(20).await;
    bob.assert_received_all([writer]).await;
}

#[tokio::test]
async fn subscribers_miss_nothing_during_a_crash_and_a_drain() {
    let mut cluster = Cluster::start().await;
    // Kill the room's owner. The node that is drained later may be its successor.
    let killed = owner_of(&cluster, "lobby").await;
    let mut others = ["n1", "n2", "n3"]
        .into_iter()
        .filter(|node| *node != killed);
    let drained = others.next().unwrap();
    let stays = others.next().unwrap();
    let mut one = subscriber_at(&cluster, &killed).await;
    let mut two = subscriber_at(&cluster, drained).await;
    let mut three = subscriber_at(&cluster, stays).await;
    let writers = [
        Writer::start("killed", cluster.client_at(&killed).await, lobby()),
        Writer::start("drained", cluster.client_at(drained).await, lobby()),
        Writer::start("stays", cluster.client_at(stays).await, lobby()),
    ];
    tokio::join!(one.read_more(50), two.read_more(50), three.read_more(50));
    cluster.wait_replicated().await;

    drop(cluster.take(&killed));
    let elsewhere = async {
        one.until("the member is at another node", |one| one.node() != killed)
            .await;
        one.read_more(100).await;
    };
    tokio::join!(elsewhere, two.read_more(300), three.read_more(300));
    let mut all = [&mut one, &mut two, &mut three];
    read_until(&mut all, async {
        cluster.wait_for_members(2).await;
        cluster.wait_replicated().await;
    })
    .await;

    let node = cluster.take(drained);
    let draining = tokio::spawn(async move { node.drain().await });
    let elsewhere = async {
        two.until("the member is at another node", |two| two.node() != drained)
            .await;
        two.read_more(100).await;
    };
    tokio::join!(one.read_more(100), elsewhere, three.read_more(100));
    let mut all = [&mut one, &mut two, &mut three];
    read_until(&mut all, async {
        with_timeout("the drain", draining).await.unwrap();
    })
    .await;
    tokio::join!(one.read_more(100), two.read_more(100), three.read_more(100));

    for writer in writers {
        let name = writer.name;
        let mut all = [&mut one, &mut two, &mut three];
        let sent = read_until(&mut all, writer.accepted()).await;
        tokio::join!(
            one.assert_received(name, &sent),
            two.assert_received(name, &sent),
            three.assert_received(name, &sent)
        );
    }
}

/// Keeps the readers consuming events until `until` completes.
async fn read_until<T>(readers: &mut [&mut Reader; 3], until: impl Future<Output = T>) -> T {
    let [one, two, three] = readers;
    tokio::select! {
        done = until => done,
        () = async { tokio::join!(one.read_forever(), two.read_forever(), three.read_forever()); } => unreachable!("readers never stop"),
    }
}
