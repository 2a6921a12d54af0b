//! The events of webhooks, their order and their signatures.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Signal, wait_until};
use serde_json::{Value, json};

use super::{DELIVERY, SECRET, cluster_and_receiver, come_and_go, session_at, told};

pub fn field<'a>(events: &'a [Value], name: &str) -> Vec<&'a str> {
    let text = |event: &'a Value| event[name].as_str().unwrap_or_default();
    events.iter().map(text).collect()
}

#[test]
fn the_node_of_a_session_sends_its_events_in_order() {
    let (cluster, receiver) = cluster_and_receiver(2, &[], |_| 200);
    let bob = cluster.user_of(1, "bob");
    let mut expected = Vec::new();
    for _ in 0..20 {
        let session = come_and_go(&cluster.nodes[1], &bob);
        expected.extend([("connected", session.clone()), ("disconnected", session)]);
        // The node queues the end of a session shortly after it has noticed the end.
        wait_until(DELIVERY, "the end of the session is queued", || {
            told(&cluster.nodes[1]) >= expected.len() as u64
        });
    }
    let events = receiver.wait_for(&bob, 40);
    let told: Vec<_> = events
        .iter()
        .map(|event| (event["type"].as_str().expect("a type"), &event["session"]))
        .collect();
    let wanted: Vec<_> = expected
        .iter()
        .map(|(kind, session)| (*kind, json!(session)))
        .collect();
    let wanted: Vec<_> = wanted.iter().map(|(kind, id)| (*kind, id)).collect();
    assert_eq!(told, wanted);
    assert!(events.iter().all(|event| event["node"] == "n2"));
    // A redirected client has no session. A guest's events come from the guest's node.
    assert_eq!(
        Client::connect(&cluster.nodes[0].url(&bob))
            .expect_err("a redirect")
            .status,
        307
    );
    let (guest, session) = session_at(&cluster.nodes[0], &bob);
    // A broken connection also ends the session.
    drop(guest);
    let events = receiver.wait_for(&bob, 42);
    assert_eq!(field(&events[40..], "node"), ["n1", "n1"]);
    assert_eq!(field(&events[40..], "session"), [&session, &session]);
    assert_eq!(field(&events[40..], "type"), ["connected", "disconnected"]);
    let ids: BTreeSet<_> = field(&events, "id").into_iter().collect();
    assert_eq!(ids.len(), 42, "ids are unique: {ids:?}");
    for request in receiver.requests() {
        assert_eq!(request.line, "POST /hooks/ringpost?of=test HTTP/1.1");
        assert_eq!(request.header("content-type"), "application/json");
        assert_eq!(request.header("host"), receiver.address.to_string());
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.expect("after 1970").as_secs();
        let signed = request.verified(SECRET);
        assert!((now - 60..=now + 1).contains(&signed), "{signed} at {now}");
    }
    // All events are of one user, so each node uses one queue and keeps its connection.
    assert_eq!(receiver.connections(), 2);
}

#[test]
fn a_killed_node_is_reported_and_one_that_drains_is_not() {
    let (mut cluster, receiver) = cluster_and_receiver(4, &[], |_| 200);
    cluster.nodes[3].signal(Signal::Terminate);
    cluster.nodes[3].wait_exit(DELIVERY);
    cluster.nodes[2].signal(Signal::Kill);
    wait_until(DELIVERY, "both other nodes report", || {
        receiver.events().len() >= 2
    });
    let events = receiver.events();
    assert_eq!(field(&events, "type"), ["node_down"; 2]);
    assert_eq!(field(&events, "node"), ["n3"; 2]);
    assert_eq!(events[0]["id"], events[1]["id"]);
}

#[test]
fn several_rejections_of_a_full_inbox_cause_one_event() {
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
    // The events of a user are in order, so `connected` comes last.
    let (bobs, _) = session_at(&cluster.nodes[1], &bob);
    let events = receiver.wait_for(&bob, 2);
    assert_eq!(field(&events, "type"), ["inbox_full", "connected"]);
    assert_eq!(events[0]["message_id"], "m3");
    assert_eq!(events[0]["from"], "alice");
    assert_eq!(events[0].get("body"), None);
    bobs.close();
}
