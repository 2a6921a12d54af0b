//! Acks: which messages they cover, and which sessions they affect.

use std::time::Duration;

use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Cluster, Position, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::session_at;

/// Waits until new sessions without a position start after this message.
#[track_caller]
fn wait_acked(cluster: &Cluster, user: &str, message: &Value) {
    wait_until(TIMEOUT, "the ack has reached the owner", || {
        let (_, welcome) = session_at(cluster, 0, user, "");
        Position::of(&welcome).covers(&Position::of(message))
    });
}

#[test]
fn the_highest_of_several_acks_wins() {
    let cluster = Cluster::of(2, &[]);
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    for owner in 0..2 {
        let bob = cluster.user_of(owner, "bob");
        let ids = ["m1", "m2", "m3"];
        for id in ids {
            alice.store_accepted(&bob, &format!("{id}-{owner}"), "1");
        }
        // The device is on the owner in the first round, and a guest in the second.
        let mut device = session_at(&cluster, 0, &bob, "").0;
        let ids = ids.map(|id| format!("{id}-{owner}"));
        let messages = device.expect_messages(&ids.each_ref().map(String::as_str));
        let acks = [2, 0].map(|index: usize| Position::of(&messages[index]).ack().to_string());
        device.send_texts(&acks);
        wait_acked(&cluster, &bob, &messages[2]);
    }
}

#[test]
fn an_ack_covers_earlier_messages_and_does_not_affect_other_devices() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let ids: Vec<_> = (0..6).map(|number| format!("m{number}")).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).collect();
    for id in &ids {
        alice.store_accepted(&bob, id, "1");
    }
    let mut devices: Vec<_> = (0..3)
        .map(|index| session_at(&cluster, index, &bob, "").0)
        .collect();
    let messages: Vec<_> = devices
        .iter_mut()
        .map(|device| device.expect_messages(&ids))
        .collect();
    // A guest acks message 3. The session on the owner then acks message 1, which is a no-op.
    devices[0].ack(&messages[0][3]);
    wait_acked(&cluster, &bob, &messages[0][3]);
    devices[1].ack(&messages[1][1]);
    devices[1].assert_quiet_and_alive();
    for device in &mut devices {
        device.assert_quiet_and_alive();
    }
    let (mut fresh, _) = session_at(&cluster, 2, &bob, "");
    fresh.expect_messages(&ids[4..]);
    fresh.assert_quiet_and_alive();
    // A client with a position gets all later messages, even if they were acked.
    for index in 0..3 {
        let query = Position::of(&messages[0][0]).query();
        let (mut resumed, welcome) = session_at(&cluster, index, &bob, &query);
        assert_eq!(welcome["recovered"], true, "{welcome}");
        resumed.expect_messages(&ids[1..]);
        resumed.assert_quiet_and_alive();
    }
    alice.store_accepted(&bob, "later", "1");
    for device in &mut devices {
        device.expect_messages(&["later"]);
    }
}

#[test]
fn an_ack_with_an_unknown_epoch_changes_nothing() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    alice.store_accepted(&bob, "m1", "1");
    for index in 0..2 {
        let (mut client, _) = session_at(&cluster, index, &bob, "");
        let message = client.expect_messages(&["m1"]).remove(0);
        client.send_json(&json!({"type":"ack","stream":"inbox","epoch":"nobodys","offset":9}));
        // A well-formed but unknown epoch.
        let mut unknown = Position::of(&message);
        unknown.epoch = unknown.epoch.chars().rev().collect();
        client.send_json(&unknown.ack());
        client.assert_quiet_and_alive();
    }
    let (mut client, _) = session_at(&cluster, 1, &bob, "");
    client.expect_messages(&["m1"]);
}

#[test]
fn notify_reports_delivery_to_all_of_the_senders_sessions() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let alice = cluster.user_of(2, "alice");
    let mut alice_sessions: Vec<_> = (0..3)
        .map(|index| session_at(&cluster, index, &alice, "").0)
        .collect();
    for (round, reads_at) in [0, 1, 2].into_iter().enumerate() {
        let notified = format!("notified{round}");
        let quiet = format!("quiet{round}");
        let body = json!({"type":"send","id":notified,"to":{"user":bob},"notify":true,"body":1});
        alice_sessions[round].send_json(&body);
        let receipt = alice_sessions[round].reply_to(&notified, RECEIPT_TIMEOUT);
        assert_eq!(receipt["status"], "accepted", "{receipt}");
        alice_sessions[round].store_accepted(&bob, &quiet, "2");
        for session in &mut alice_sessions {
            session.assert_quiet_and_alive();
        }
        let (mut bob_session, _) = session_at(&cluster, reads_at, &bob, "");
        let messages = bob_session.expect_messages(&[&notified, &quiet]);
        assert!(messages[0].get("notify").is_none(), "{}", messages[0]);
        bob_session.ack(&messages[1]);
        for session in &mut alice_sessions {
            let delivered = session.text(TIMEOUT).expect("a message arrives");
            let expected = format!(r#"{{"type":"delivered","id":"{notified}","user":"{bob}"}}"#);
            assert_eq!(delivered, expected);
        }
        // A duplicate ack does not trigger a second `delivered`.
        bob_session.ack(&messages[1]);
        bob_session.assert_quiet_and_alive();
        wait_acked(&cluster, &bob, &messages[1]);
        for session in &mut alice_sessions {
            session.assert_quiet_and_alive();
        }
    }
}

#[test]
fn an_ack_survives_failover() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    for id in ["m1", "m2", "m3"] {
        alice.store_accepted(&bob, id, "1");
    }
    let (mut bob_session, _) = session_at(&cluster, 2, &bob, "");
    let messages = bob_session.expect_messages(&["m1", "m2", "m3"]);
    bob_session.ack(&messages[1]);
    wait_acked(&cluster, &bob, &messages[1]);
    // The follower applies operations in order, so this receipt implies that it has the ack.
    alice.store_accepted(&bob, "m4", "1");
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_down("n2", TIMEOUT);
    let (mut fresh, _) = session_at(&cluster, 0, &bob, "");
    fresh.expect_messages(&["m3", "m4"]);
    fresh.assert_quiet_and_alive();
    bob_session.expect_messages(&["m4"]);
    assert_eq!(
        bob_session.text(Duration::from_millis(300)),
        None,
        "a message was delivered twice"
    );
}
