//! Resuming an inbox from a position, on any node.

use ringpost_testkit::{Client, Cluster, Position, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::session_at;

/// Sends messages `m1`, `m2`, … and returns them as the reader received them.
fn send_and_receive(
    sender: &mut Client,
    reader: &mut Client,
    user: &str,
    count: u64,
) -> Vec<Value> {
    for number in 1..=count {
        sender.store_accepted(user, &format!("m{number}"), &number.to_string());
    }
    (0..count).map(|_| reader.expect("message")).collect()
}

#[test]
fn a_client_with_a_position_gets_all_later_messages_on_any_node() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let mut reader = session_at(&cluster, 1, &bob, "").0;
    let messages = send_and_receive(&mut alice, &mut reader, &bob, 5);
    for index in 0..3 {
        for known in [1, 3, 5] {
            let query = Position::of(&messages[known - 1]).query();
            let (mut client, welcome) = session_at(&cluster, index, &bob, &query);
            assert_eq!(welcome["recovered"], true, "{welcome}");
            assert_eq!(Position::of(&welcome), Position::of(&messages[known - 1]));
            for message in &messages[known..] {
                assert_eq!(&client.expect("message"), message);
            }
            client.assert_quiet_and_alive();
        }
    }
    // A redirect URL preserves the position.
    let query = Position::of(&messages[3]).query();
    let url = cluster.nodes[0].url(&bob) + &query;
    let (mut client, welcome) = Client::welcomed(&url);
    assert_eq!(
        (&welcome["node"], &welcome["recovered"]),
        (&json!("n2"), &json!(true))
    );
    client.expect_messages(&["m5"]);
    client.assert_quiet_and_alive();
}

#[test]
fn a_client_that_has_received_nothing_yet_resumes_from_its_welcome() {
    let cluster = Cluster::of(2, &[]);
    for index in [1, 0] {
        let mut alice = session_at(&cluster, 0, "alice", "").0;
        // Resume first from the welcome of a new inbox, then from that of an inbox with an acked
        // message.
        let bob = cluster.user_of(1, &format!("bob{index}-"));
        let (client, welcome) = session_at(&cluster, index, &bob, "");
        drop(client);
        alice.store_accepted(&bob, "m1", "1");
        let query = Position::of(&welcome).query();
        let (mut client, welcome) = session_at(&cluster, index, &bob, &query);
        assert_eq!(welcome["recovered"], true, "{welcome}");
        let message = client.expect_messages(&["m1"]).remove(0);
        client.ack(&message);
        client.assert_quiet_and_alive();
        drop(client);
        let mut position = Position::of(&welcome);
        wait_until(TIMEOUT, "the ack has reached the owner", || {
            position = Position::of(&session_at(&cluster, index, &bob, "").1);
            position.covers(&Position::of(&message))
        });
        alice.store_accepted(&bob, "m2", "2");
        let (mut client, welcome) = session_at(&cluster, index, &bob, &position.query());
        assert_eq!(welcome["recovered"], true, "{welcome}");
        client.expect_messages(&["m2"]);
        client.assert_quiet_and_alive();
    }
}

#[test]
fn an_unknown_position_replays_all_messages_and_sets_recovered_to_false() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let mut reader = session_at(&cluster, 1, &bob, "").0;
    let messages = send_and_receive(&mut alice, &mut reader, &bob, 3);
    let tip = Position::of(&messages[2]);
    let unknown = [
        Position {
            epoch: "somebody_elses-1".to_owned(),
            ..tip.clone()
        },
        // A well-formed but unknown epoch.
        Position {
            epoch: tip.epoch.chars().rev().collect(),
            ..tip.clone()
        },
    ];
    for (position, index) in unknown.iter().zip([1, 0]) {
        let (mut client, welcome) = session_at(&cluster, index, &bob, &position.query());
        assert_eq!(welcome["recovered"], false, "{welcome}");
        assert_eq!(Position::of(&welcome).epoch, tip.epoch, "{welcome}");
        client.expect_messages(&["m1", "m2", "m3"]);
        client.assert_quiet_and_alive();
    }
    // A known epoch, but an offset past its last message.
    let beyond = Position {
        offset: tip.offset + 1000,
        ..tip
    };
    let (mut client, welcome) = session_at(&cluster, 1, &bob, &beyond.query());
    assert_eq!(welcome["recovered"], false, "{welcome}");
    client.expect_messages(&["m1", "m2", "m3"]);
}

#[test]
fn an_expired_position_replays_the_rest_and_sets_recovered_to_false() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "5"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let mut reader = session_at(&cluster, 1, &bob, "").0;
    let mut messages = Vec::new();
    for number in 1..=12 {
        alice.store_accepted(&bob, &format!("m{number}"), "1");
        let message = reader.expect("message");
        reader.ack(&message);
        reader.assert_quiet_and_alive();
        messages.push(message);
    }
    // Acked messages are retained up to the inbox limit, here the last five.
    let at = |number: usize| Position::of(&messages[number - 1]).query();
    for index in 0..2 {
        let (mut client, welcome) = session_at(&cluster, index, &bob, &at(7));
        assert_eq!(welcome["recovered"], true, "{welcome}");
        client.expect_messages(&["m8", "m9", "m10", "m11", "m12"]);
        client.assert_quiet_and_alive();
        let (mut client, welcome) = session_at(&cluster, index, &bob, &at(6));
        assert_eq!(welcome["recovered"], false, "{welcome}");
        client.expect_messages(&["m8", "m9", "m10", "m11", "m12"]);
        client.assert_quiet_and_alive();
    }
}

#[test]
fn each_device_resumes_from_its_own_position_and_all_see_the_same_order() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut senders = [0, 1, 2].map(|index| session_at(&cluster, index, "alice", "").0);
    let mut early = session_at(&cluster, 0, &bob, "").0;
    for round in 0..10 {
        for (index, sender) in senders.iter_mut().enumerate() {
            sender.send_stored(&bob, &format!("m{index}-{round}"), "1");
        }
    }
    let order: Vec<_> = (0..30).map(|_| early.expect("message")).collect();
    let offsets = order.iter().map(|m| Position::of(m).offset);
    assert!(offsets.is_sorted_by(|a, b| a < b), "{order:?}");
    let mut devices: Vec<_> = [(0, 7), (1, 15), (2, 23), (1, 29)]
        .map(|(index, known)| {
            let query = Position::of(&order[known]).query();
            (session_at(&cluster, index, &bob, &query).0, known)
        })
        .into();
    senders[0].store_accepted(&bob, "last", "1");
    let last = early.expect("message");
    for (device, known) in &mut devices {
        for expected in order[*known + 1..].iter().chain([&last]) {
            assert_eq!(&device.expect("message"), expected);
        }
        device.assert_quiet_and_alive();
    }
}

/// Starts a cluster that keeps messages only for a short time.
fn with_short_retention(nodes: usize, inbox_age: &str) -> Cluster {
    let args = "--dedupe-window 2s --request-timeout 1s --inbox-age";
    let args: Vec<_> = args.split(' ').chain([inbox_age]).collect();
    Cluster::of(nodes, &args)
}

#[test]
fn a_client_that_returns_after_all_its_messages_have_expired_is_not_recovered() {
    let cluster = with_short_retention(2, "3s");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let bob = cluster.user_of(1, "bob");
    let (client, welcome) = session_at(&cluster, 0, &bob, "");
    drop(client);
    alice.store_accepted(&bob, "m1", "1");
    wait_until(3 * TIMEOUT, "all nodes have dropped the inbox", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_streams_held") == 0)
    });
    let query = Position::of(&welcome).query();
    for index in 0..2 {
        let welcome = session_at(&cluster, index, &bob, &query).1;
        assert_eq!(welcome["recovered"], false, "{welcome}");
        // The welcome still carries a position that the client can resume from.
        let query = Position::of(&welcome).query();
        let welcome = session_at(&cluster, index, &bob, &query).1;
        assert_eq!(welcome["recovered"], true, "{welcome}");
    }
}

#[test]
fn a_client_whose_messages_have_expired_stays_connected_when_its_owner_drains() {
    let mut cluster = with_short_retention(3, "12s");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let bob = cluster.user_of(2, "bob");
    let mut reader = session_at(&cluster, 0, &bob, "").0;
    alice.store_accepted(&bob, "m1", "1");
    let message = reader.expect_messages(&["m1"]).remove(0);
    reader.ack(&message);
    let before = Position {
        offset: 0,
        ..Position::of(&message)
    };
    wait_until(3 * TIMEOUT, "the message has expired", || {
        session_at(&cluster, 0, &bob, &before.query()).1["recovered"] == false
    });
    cluster.nodes[2].signal(Signal::Terminate);
    cluster.nodes[2].wait_exit(TIMEOUT);
    alice.store_accepted(&bob, "m2", "2");
    let next = reader.find(TIMEOUT, |message| message["id"] == "m2");
    assert!(next.is_some(), "the reader was disconnected");
    let query = Position::of(&message).query();
    let (mut client, welcome) = session_at(&cluster, 0, &bob, &query);
    assert_eq!(welcome["recovered"], true, "{welcome}");
    client.expect_messages(&["m2"]);
}
