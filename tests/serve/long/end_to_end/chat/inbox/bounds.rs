//! Inbox limits, and backpressure on pending sends.

use std::time::{Duration, Instant};

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Client, Cluster, Position, Signal, TIMEOUT, scaled, wait_until};
use serde_json::json;

use super::session_at;

#[test]
fn an_inbox_at_its_message_limit_rejects_sends_until_some_are_acked() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "10"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    for number in 0..10 {
        alice.store_accepted(&bob, &format!("m{number}"), "1");
    }
    let rejected = alice.store(&bob, "over", "1");
    assert_eq!(outcome(&rejected), "inbox_full", "{rejected}");
    assert_eq!(rejected["error"]["retry"], true, "{rejected}");
    // The rejection is counted on the sender's node.
    assert_eq!(
        cluster.nodes[0].metric("ringpost_messages_inbox_full_total"),
        1
    );
    // Other inboxes and `qos` 0 messages are not affected.
    let carol = cluster.user_of(1, "carol");
    alice.store_accepted(&carol, "m", "1");
    let (mut bob_session, _) = session_at(&cluster, 1, &bob, "");
    let messages: Vec<_> = (0..10).map(|_| bob_session.expect("message")).collect();
    assert_eq!(alice.deliver(&bob, "passing", "1"), "sent");
    bob_session.expect_messages(&["passing"]);
    bob_session.ack(&messages[3]);
    bob_session.assert_quiet_and_alive();
    for number in 10..14 {
        alice.store_accepted(&bob, &format!("m{number}"), "1");
    }
    assert_eq!(outcome(&alice.store(&bob, "over", "1")), "inbox_full");
    bob_session.expect_messages(&["m10", "m11", "m12", "m13"]);
    bob_session.assert_quiet_and_alive();
}

#[test]
fn a_full_inbox_rejects_a_burst_without_delay() {
    let cluster = Cluster::of(3, &["--max-inbox-messages", "10"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let started_at = Instant::now();
    for number in 0..200 {
        alice.send_stored(&bob, &format!("m{number}"), &number.to_string());
    }
    for number in 0..200 {
        let receipt = alice.reply_to(&format!("m{number}"), RECEIPT_TIMEOUT);
        let expected = if number < 10 {
            "accepted"
        } else {
            "inbox_full"
        };
        assert_eq!(outcome(&receipt), expected, "{receipt}");
    }
    let elapsed = started_at.elapsed();
    assert!(elapsed < scaled(Duration::from_secs(2)), "{elapsed:?}");
    let (mut bob_session, _) = session_at(&cluster, 1, &bob, "");
    for number in 0..10 {
        assert_eq!(bob_session.expect("message")["body"], number);
    }
    bob_session.assert_quiet_and_alive();
}

#[test]
fn an_inbox_at_its_byte_limit_rejects_sends_until_some_are_acked() {
    let flags = ["--max-inbox-bytes", "20000", "--max-message-bytes", "8000"];
    let cluster = Cluster::of(2, &flags);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let body = format!("\"{}\"", "x".repeat(6_000));
    for id in ["m1", "m2", "m3"] {
        alice.store_accepted(&bob, id, &body);
    }
    assert_eq!(outcome(&alice.store(&bob, "over", &body)), "inbox_full");
    alice.store_accepted(&bob, "small", "1");
    let (mut bob_session, _) = session_at(&cluster, 0, &bob, "");
    let messages = bob_session.expect_messages(&["m1", "m2", "m3", "small"]);
    bob_session.ack(&messages[0]);
    wait_until(TIMEOUT, "the ack frees space in the inbox", || {
        outcome(&alice.store(&bob, "over", &body)) == "accepted"
    });
    bob_session.expect_messages(&["over"]);
}

#[test]
fn unacked_messages_expire_and_the_next_reader_is_not_recovered() {
    let cluster = Cluster::of(2, &["--inbox-age", "5s"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let (first, start) = session_at(&cluster, 1, &bob, "");
    first.close();
    let stored = Instant::now();
    for id in ["m1", "m2", "m3"] {
        alice.store_accepted(&bob, id, "1");
    }
    let dropped = || cluster.nodes[1].metric("ringpost_expired_total");
    let early = dropped();
    assert!(early == 0 || stored.elapsed() >= Duration::from_secs(5));
    wait_until(2 * TIMEOUT, "all three messages have expired", || {
        dropped() == 3
    });
    assert_eq!(
        cluster.nodes[0].metric("ringpost_expired_total"),
        0,
        "only the owner counts expired messages"
    );
    for index in 0..2 {
        let query = Position::of(&start).query();
        let (mut client, welcome) = session_at(&cluster, index, &bob, &query);
        assert_eq!(welcome["recovered"], false, "{welcome}");
        client.assert_quiet_and_alive();
    }
    // Positions after the expired messages are recovered.
    let (mut client, _) = session_at(&cluster, 1, &bob, "");
    alice.store_accepted(&bob, "m4", "1");
    let message = client.expect_messages(&["m4"]).remove(0);
    assert!(Position::of(&message).offset > 3, "{message}");
    let query = Position::of(&message).query();
    let (_, welcome) = session_at(&cluster, 1, &bob, &query);
    assert_eq!(welcome["recovered"], true, "{welcome}");
}

#[test]
fn a_slow_reader_gets_all_messages_of_a_full_inbox_in_order() {
    let flags = [
        "--max-inbox-bytes",
        "2000000",
        "--max-user-inbox-quota",
        "100",
    ];
    let cluster = Cluster::of(2, &flags);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let text = "x".repeat(1_024);
    for number in 0..1_000 {
        alice.send_stored(
            &bob,
            &format!("m{number}"),
            &format!("[{number},\"{text}\"]"),
        );
    }
    for number in 0..1_000 {
        let receipt = alice.reply_to(&format!("m{number}"), RECEIPT_TIMEOUT);
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
    }
    for index in 0..2 {
        let (mut client, _) = session_at(&cluster, index, &bob, "");
        for number in 0..1_000 {
            if number % 100 == 50 {
                // Stop reading until the socket buffers and the session's queue are full.
                let sent = || cluster.nodes[index].metric("ringpost_messages_out_total");
                let mut before = None;
                wait_until(TIMEOUT, "the node has stopped sending", || {
                    let now = sent();
                    before.replace(now) == Some(now)
                });
            }
            let message = client.expect("message");
            assert_eq!(message["body"], json!([number, text]));
        }
        client.assert_quiet_and_alive();
    }
}

#[test]
fn max_pending_sends_applies_backpressure_without_failing_messages() {
    let cluster = Cluster::of(2, &["--max-pending-sends", "4"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    for number in 0..200 {
        alice.send_stored(&bob, &format!("m{number}"), &number.to_string());
    }
    for number in 0..200 {
        let receipt = alice.expect("receipt");
        assert_eq!(receipt["id"], format!("m{number}"), "{receipt}");
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
    }
    alice.assert_quiet_and_alive();
    let paused = cluster.nodes[0].metric("ringpost_sends_paused_total");
    assert!((1..=200).contains(&paused), "{paused}");
    let (mut bob_session, _) = session_at(&cluster, 1, &bob, "");
    for number in 0..200 {
        assert_eq!(bob_session.expect("message")["body"], number);
    }
}

#[test]
fn pending_history_requests_apply_backpressure() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut guest = session_at(&cluster, 0, &bob, "").0;
    let request = |number| format!(r#"{{"type":"history","id":"h{number}","stream":"inbox"}}"#);
    guest.send_texts(&(0..100).map(request).collect::<Vec<_>>());
    for number in 0..100 {
        assert_eq!(guest.expect("history")["id"], format!("h{number}"));
    }
    assert!(cluster.nodes[0].metric("ringpost_sends_paused_total") > 0);
}

#[test]
fn max_pending_sends_pauses_reading_while_the_owner_is_down() {
    assert_backpressure_while_owner_is_down(&["--max-pending-sends", "4"], 8 * 1024);
}

#[test]
fn one_mib_of_pending_sends_pauses_reading_while_the_owner_is_down() {
    assert_backpressure_while_owner_is_down(&["--max-inbox-bytes", "8388608"], 60_000);
}

/// Sends 20 messages of this size and then a ping while the owner is down. Backpressure must keep
/// the node from reading the ping until the first messages have receipts.
fn assert_backpressure_while_owner_is_down(flags: &[&str], bytes: usize) {
    let mut cluster = Cluster::of(3, flags);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    alice.store_accepted(&bob, "before", "0");
    cluster.nodes[1].signal(Signal::Kill);
    let body = format!("\"{}\"", "x".repeat(bytes));
    for number in 0..20 {
        alice.send_stored(&bob, &format!("m{number}"), &body);
    }
    alice.send_text(r#"{"type":"ping","id":"behind"}"#);
    let reply = alice.find(RECEIPT_TIMEOUT, |m| m["type"] == "pong" || m["id"] == "m0");
    let reply = reply.expect("a pong or a receipt arrives");
    assert_eq!(reply["type"], "receipt", "{reply}");
    let (mut bob_session, _) = Client::welcomed(&cluster.nodes[2].url(&bob));
    bob_session.expect_messages(&["before"]);
    for number in 0..20 {
        bob_session.expect_messages(&[&format!("m{number}")]);
    }
    alice
        .find(RECEIPT_TIMEOUT, |m| m["type"] == "pong")
        .expect("a pong arrives");
}
