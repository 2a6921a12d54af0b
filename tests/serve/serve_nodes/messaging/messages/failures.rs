//! Delivery when a node crashes, or when a client stops reading or ignores pings.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Event, Signal, TIMEOUT, scaled, wait_until};

use super::{DETECTION_TIMEOUT, RECEIPT_TIMEOUT, session_at};

#[test]
fn every_message_gets_a_receipt_when_the_owner_is_killed() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice_client = session_at(&cluster, 0, "alice");
    let mut bob_client = session_at(&cluster, 1, &bob);
    assert_eq!(alice_client.deliver(&bob, "before", "1"), "sent");
    bob_client.expect("message");
    cluster.nodes[1].signal(Signal::Kill);
    let mut sent = Vec::new();
    let mut number = 0;
    wait_until(
        scaled(DETECTION_TIMEOUT),
        "the other nodes mark n2 as down",
        || {
            let id = format!("gap{number}");
            alice_client.send_to(&bob, &id, "2");
            sent.push((id, Instant::now()));
            number += 1;
            cluster
                .running()
                .all(|n| n.view().is_some_and(|v| v.state("n2") == "down"))
        },
    );
    let mut outcomes = BTreeSet::new();
    let mut slowest = Duration::ZERO;
    for (id, sent_at) in &sent {
        let remaining = RECEIPT_TIMEOUT.saturating_sub(sent_at.elapsed());
        outcomes.insert(outcome(&alice_client.reply_to(id, remaining)));
        slowest = slowest.max(sent_at.elapsed());
    }
    println!(
        "{} sends before the crash was detected: {outcomes:?}, slowest {slowest:?}",
        sent.len()
    );
    let allowed = ["offline", "unreachable", "unknown"];
    assert!(
        outcomes.iter().all(|o| allowed.contains(&o.as_str())),
        "{outcomes:?}"
    );
    // After reconnecting, the user is served by the new owner.
    let (mut bob_client, welcome) = Client::welcomed(&cluster.nodes[2].url(&bob));
    assert_ne!(welcome["node"], "n2");
    assert_eq!(alice_client.deliver(&bob, "after", "3"), "sent");
    assert_eq!(bob_client.expect("message")["id"], "after");
}

#[test]
fn guest_session_survives_its_owners_crash() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut bob_client = session_at(&cluster, 0, &bob);
    let mut alice_client = session_at(&cluster, 2, "alice");
    assert_eq!(alice_client.deliver(&bob, "before", "1"), "sent");
    bob_client.expect("message");
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_down("n2", scaled(DETECTION_TIMEOUT));
    wait_until(TIMEOUT, "the new owner learns of bob's session", || {
        alice_client.deliver(&bob, "after", "2") == "sent"
    });
    assert_eq!(bob_client.expect("message")["id"], "after");
    bob_client.assert_quiet_and_alive();
}

#[test]
fn client_that_stops_reading_is_closed_with_4413_and_uses_little_memory() {
    let cluster = Cluster::of(2, &["--heartbeat-timeout", "2s"]);
    let bob = cluster.user_of(1, "bob");
    let (mut bob_client, _) = Client::welcomed(&cluster.nodes[1].url(&bob));
    let carol = cluster.user_of(1, "carol");
    let (mut carol_client, _) = Client::welcomed(&cluster.nodes[1].url(&carol));
    let mut alice_client = session_at(&cluster, 0, "alice");
    let resident = cluster.nodes[1].resident_kib();
    let body = format!("\"{}\"", "x".repeat(48 * 1024));
    let mut sent = 0;
    // The kernel buffers many messages before the node notices that the client is not reading.
    while alice_client.deliver(&bob, &format!("m{sent}"), &body) == "sent" {
        sent += 1;
        assert!(
            sent < 1_000,
            "none of {sent} messages of 48 KiB was dropped"
        );
    }
    let is_closed = || alice_client.deliver(&bob, "late", &body) == "offline";
    wait_until(TIMEOUT, "bob is closed", is_closed);
    let growth = cluster.nodes[1].resident_kib().saturating_sub(resident);
    println!("closed after {sent} messages of 48 KiB, RSS grew by {growth} KiB");
    assert!(growth < 24 * 1024, "{growth} KiB");
    let (texts, code) = thread::scope(|scope| {
        // Start reading right away, because the node only waits briefly for the client to read the
        // Close frame.
        let closed = scope.spawn(|| bob_client.read_to_close(TIMEOUT));
        assert_eq!(alice_client.deliver(&carol, "others", "1"), "sent");
        carol_client.expect("message");
        closed.join().expect("the node closes the connection")
    });
    assert_eq!(code, Some(4413), "after {} messages", texts.len());
}

#[test]
fn client_that_ignores_pings_is_closed_with_4408() {
    let flags = ["--heartbeat-interval", "500ms", "--heartbeat-timeout", "3s"];
    let cluster = Cluster::of(1, &flags);
    let connect = |user: &str| Client::welcomed(&cluster.nodes[0].url(user));
    let (mut silent, welcome) = connect("silent");
    assert_eq!(welcome["heartbeat_ms"], 500);
    silent.replies_to_pings = false;
    let ping = silent.event(TIMEOUT);
    assert!(matches!(ping, Some(Event::Ping(_))), "{ping:?}");
    let (_, code) = silent.read_to_close(2 * TIMEOUT);
    assert_eq!(code, Some(4408));
    let mut responsive = connect("answering").0;
    let mut chatty = connect("talking").0;
    chatty.replies_to_pings = false;
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(4500) {
        // The first client replies to pings as it reads. The second does not, but its own messages
        // prove that it is alive.
        assert_eq!(responsive.text(Duration::from_millis(100)), None);
        chatty.assert_quiet_and_alive();
    }
}
