//! The events of webhooks, their order and their signatures.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::{DELIVERY, SECRET, cluster_and_receiver, come_and_go, session_at, told};
use crate::support::client::outcome;
use crate::support::{Client, wait_until};

fn field<'a>(events: &'a [Value], name: &str) -> Vec<&'a str> {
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
    let told: Vec<_> = (events.iter())
        .map(|event| (event["type"].as_str().expect("a type"), &event["session"]))
        .collect();
    let wanted: Vec<_> = (expected.iter())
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
fn a_message_causes_one_event_and_only_if_its_user_has_no_session() {
    let flags = ["--webhook-events", "offline_message,inbox_full"];
    let (cluster, receiver) = cluster_and_receiver(2, &flags, |_| 204);
    let bob = cluster.user_of(1, "bob");
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    let body = r#"{"text" : "gut\u0065n Tag", "n":1.0}"#;
    alice.store_accepted(&bob, "m1", body);
    let repeated = alice.store(&bob, "m1", body);
    assert_eq!(repeated["duplicate"], true, "{repeated}");
    assert_eq!(alice.deliver(&bob, "unkept", "1"), "offline");
    let (mut guest, _) = session_at(&cluster.nodes[0], &bob);
    alice.store_accepted(&bob, "m2", "2");
    guest.expect_messages(&["m1", "m2"]);
    guest.close();
    wait_until(DELIVERY, "the owner has removed the guest", || {
        cluster.nodes[1].metric("ringpost_guests") == 0
    });
    alice.store_accepted(&bob, "m3", "3");
    let events = receiver.wait_for(&bob, 2);
    assert_eq!(field(&events, "type"), ["offline_message"; 2]);
    assert_eq!(field(&events, "message_id"), ["m1", "m3"]);
    assert_eq!(field(&events, "from"), ["alice"; 2]);
    assert_eq!(
        field(&events, "node"),
        ["n2"; 2],
        "the owner sends the events"
    );
    assert_eq!(receiver.events(), events, "there are no other events");
    // The body is passed on byte for byte.
    let first = receiver.requests().remove(0);
    assert!(
        first.body.contains(&format!("\"body\":{body}")),
        "{first:?}"
    );
    receiver.verify();
}

#[test]
fn several_refusals_of_a_full_inbox_cause_one_event() {
    let flags = ["--max-inbox-messages", "2"];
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
    let events = receiver.wait_for(&bob, 4);
    assert_eq!(
        field(&events, "type"),
        [
            "offline_message",
            "offline_message",
            "inbox_full",
            "connected"
        ]
    );
    assert_eq!(events[2]["message_id"], "m3");
    assert_eq!(events[2]["from"], "alice");
    assert_eq!(events[2].get("body"), None);
    bobs.close();
}
