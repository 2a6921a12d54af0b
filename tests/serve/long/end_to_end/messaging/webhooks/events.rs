//! Webhook events for sessions, nodes and full inboxes: their fields, order and signatures.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Signal, wait_until};
use serde_json::{Value, json};

use super::{
    DELIVERY_TIMEOUT, SECRET, cluster_and_receiver, connect_and_close, emitted_events, session_at,
};

pub fn field<'a>(events: &'a [Value], name: &str) -> Vec<&'a str> {
    let text = |event: &'a Value| event[name].as_str().unwrap_or_default();
    events.iter().map(text).collect()
}

#[test]
fn session_events_come_from_the_sessions_node_in_order() {
    let (cluster, receiver) = cluster_and_receiver(2, &[], |_| 200);
    let bob = cluster.user_of(1, "bob");
    let mut expected = Vec::new();
    for _ in 0..20 {
        let session = connect_and_close(&cluster.nodes[1], &bob);
        expected.extend([("connected", session.clone()), ("disconnected", session)]);
        // The `disconnected` event is queued shortly after the session closes.
        wait_until(DELIVERY_TIMEOUT, "the disconnect event is queued", || {
            emitted_events(&cluster.nodes[1]) >= expected.len() as u64
        });
    }
    let events = receiver.wait_for(&bob, 40);
    let actual: Vec<_> = events
        .iter()
        .map(|event| (event["type"].as_str().expect("a type"), &event["session"]))
        .collect();
    let wanted: Vec<_> = expected
        .iter()
        .map(|(kind, session)| (*kind, json!(session)))
        .collect();
    let wanted: Vec<_> = wanted.iter().map(|(kind, id)| (*kind, id)).collect();
    assert_eq!(actual, wanted);
    assert!(events.iter().all(|event| event["node"] == "n2"));
    // A redirected client never opens a session. A guest session's events come from the node that
    // it is connected to.
    assert_eq!(
        Client::connect(&cluster.nodes[0].url(&bob))
            .expect_err("a redirect")
            .status,
        307
    );
    let (guest, session) = session_at(&cluster.nodes[0], &bob);
    // A dropped connection also closes the session.
    drop(guest);
    let events = receiver.wait_for(&bob, 42);
    assert_eq!(field(&events[40..], "node"), ["n1", "n1"]);
    assert_eq!(field(&events[40..], "session"), [&session, &session]);
    assert_eq!(field(&events[40..], "type"), ["connected", "disconnected"]);
    let ids: BTreeSet<_> = field(&events, "id").into_iter().collect();
    assert_eq!(ids.len(), 42, "IDs are unique: {ids:?}");
    for request in receiver.requests() {
        assert_eq!(request.line, "POST /hooks/ringpost?of=test HTTP/1.1");
        assert_eq!(request.header("content-type"), "application/json");
        assert_eq!(request.header("host"), receiver.address.to_string());
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.expect("after 1970").as_secs();
        let signed = request.verified(SECRET);
        assert!((now - 60..=now + 1).contains(&signed), "{signed} at {now}");
    }
    // All events belong to one user, so each node uses a single queue and reuses its connection.
    assert_eq!(receiver.connections(), 2);
}

#[test]
fn crashed_node_is_reported_but_a_drained_one_is_not() {
    let (mut cluster, receiver) = cluster_and_receiver(4, &[], |_| 200);
    cluster.nodes[3].signal(Signal::Terminate);
    cluster.nodes[3].wait_exit(DELIVERY_TIMEOUT);
    cluster.nodes[2].signal(Signal::Kill);
    wait_until(DELIVERY_TIMEOUT, "both other nodes report", || {
        receiver.events().len() >= 2
    });
    let events = receiver.events();
    assert_eq!(field(&events, "type"), ["node_down"; 2]);
    assert_eq!(field(&events, "node"), ["n3"; 2]);
    assert_eq!(events[0]["id"], events[1]["id"]);
}

#[test]
fn repeated_rejections_by_a_full_inbox_cause_one_event() {
    let flags = ["--max-inbox-messages=2", "--unread-after=1h"];
    let (cluster, receiver) = cluster_and_receiver(2, &flags, |_| 200);
    let bob = cluster.user_of(1, "bob");
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    for id in ["m1", "m2"] {
        alice.store_accepted(&bob, id, "1");
    }
    for id in ["m3", "m4", "m5"] {
        assert_eq!(outcome(&alice.store(&bob, id, "1")), "inbox_full");
    }
    // Each user's events are ordered, so `connected` comes last.
    let (bob_client, _) = session_at(&cluster.nodes[1], &bob);
    let events = receiver.wait_for(&bob, 2);
    assert_eq!(field(&events, "type"), ["inbox_full", "connected"]);
    assert_eq!(events[0]["message_id"], "m3");
    assert_eq!(events[0]["from"], "alice");
    assert_eq!(events[0].get("body"), None);
    bob_client.close();
}
