//! Deduplication of retries: on the same node, on other nodes, and after a failover.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT};
use serde_json::Value;

use super::session_at;

/// Retries a message and asserts that the owner reports it as a duplicate.
#[track_caller]
fn retry(sender: &mut Client, user: &str, id: &str, body: &str) -> Value {
    let receipt = sender.store(user, id, body);
    assert_eq!(outcome(&receipt), "accepted", "{receipt}");
    assert_eq!(receipt["duplicate"], true, "{receipt}");
    receipt
}

#[test]
fn a_retry_gets_the_same_receipt_and_is_stored_once() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut senders: Vec<_> = (0..3)
        .map(|index| session_at(&cluster, index, "alice", "").0)
        .collect();
    let mut other = session_at(&cluster, 0, "carol", "").0;
    let (mut online, _) = session_at(&cluster, 2, &bob, "");
    let receipt = senders[0].store(&bob, "m1", "1");
    assert!(receipt.get("duplicate").is_none(), "{receipt}");
    for sender in &mut senders {
        let again = retry(sender, &bob, "m1", "2");
        assert_eq!(again["replicas"], receipt["replicas"], "{again}");
    }
    // IDs are scoped to the sender.
    other.store_accepted(&bob, "m1", "3");
    let bodies = [1, 3].map(|_| online.expect("message")["body"].clone());
    assert_eq!(bodies, [1, 3]);
    online.assert_quiet_and_alive();
    // A duplicate is detected even after the message was acked.
    let (mut reader, _) = session_at(&cluster, 1, &bob, "");
    let messages = reader.expect_messages(&["m1", "m1"]);
    reader.ack(&messages[1]);
    reader.assert_quiet_and_alive();
    retry(&mut senders[2], &bob, "m1", "1");
    online.assert_quiet_and_alive();
}

#[test]
fn a_retry_is_deduplicated_after_failover_or_handoff() {
    for signal in [Signal::Kill, Signal::Terminate] {
        let mut cluster = Cluster::of(3, &[]);
        let bob = cluster.user_of(1, "bob");
        let mut alice = session_at(&cluster, 0, "alice", "").0;
        for id in ["m1", "m2"] {
            alice.store_accepted(&bob, id, "1");
        }
        let (mut online, _) = session_at(&cluster, 2, &bob, "");
        online.expect_messages(&["m1", "m2"]);
        cluster.nodes[1].signal(signal);
        if signal == Signal::Terminate {
            cluster.nodes[1].wait_exit(TIMEOUT);
        }
        // The receipts are delayed until the failover completes.
        for id in ["m2", "m1"] {
            retry(&mut alice, &bob, id, "1");
        }
        let mut elsewhere = session_at(&cluster, 2, "alice", "").0;
        retry(&mut elsewhere, &bob, "m1", "1");
        elsewhere.store_accepted(&bob, "m3", "1");
        online.expect_messages(&["m3"]);
        online.assert_quiet_and_alive();
        let (mut fresh, _) = session_at(&cluster, 0, &bob, "");
        fresh.expect_messages(&["m1", "m2", "m3"]);
        fresh.assert_quiet_and_alive();
    }
}

#[test]
fn a_failed_message_can_be_retried_with_the_same_id() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "1"]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    alice.store_accepted(&bob, "m1", "1");
    assert_eq!(outcome(&alice.store(&bob, "m2", "2")), "inbox_full");
    // A duplicate is detected even if the inbox is full.
    retry(&mut alice, &bob, "m1", "1");
    let (mut reader, _) = session_at(&cluster, 1, &bob, "");
    let message = reader.expect_messages(&["m1"]).remove(0);
    reader.ack(&message);
    reader.assert_quiet_and_alive();
    let receipt = alice.store(&bob, "m2", "2");
    assert_eq!(outcome(&receipt), "accepted", "{receipt}");
    assert!(receipt.get("duplicate").is_none(), "{receipt}");
    reader.expect_messages(&["m2"]);
}

#[test]
fn reusing_an_id_for_another_recipient_is_rejected() {
    let cluster = Cluster::of(2, &[]);
    let (mut sender, _) = session_at(&cluster, 0, "alice", "");
    sender.store_accepted("bob", "m1", "1");
    let receipt = sender.store("carol", "m1", "1");
    assert_eq!(outcome(&receipt), "id_reused", "{receipt}");
    assert_eq!(receipt["error"]["retry"], false, "{receipt}");
    retry(&mut sender, "bob", "m1", "1");
    sender.store_accepted("carol", "m2", "1");
}
