//! Webhook receivers that are down, return errors, reject events or hang. Message delivery must
//! continue, and events must stay in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ringpost_testkit::{Node, Signal, TIMEOUT, scaled, wait_until};
use serde_json::{Value, json};

use super::receiver::{ENDLESS_BODY, NO_RESPONSE, Receiver};
use super::{
    DELIVERY_TIMEOUT, cluster_and_dead_receiver, cluster_and_receiver, connect_and_close,
    session_at,
};

/// Enables a feed event for every message, in addition to the session events.
const MESSAGES: &str = "--webhook-events=connected,disconnected,message";

/// Returns a node's webhook counters as `[sent, retried, dropped, queued]`.
fn counts(node: &Node) -> [u64; 4] {
    [
        "sent_total",
        "requests_retried_total",
        "dropped_total",
        "queued",
    ]
    .map(|name| node.metric(&format!("ringpost_webhook_{name}")))
}

fn message_ids(events: &[Value]) -> Vec<&str> {
    let ids = events
        .iter()
        .filter_map(|event| event["message_id"].as_str());
    ids.collect()
}

#[test]
fn dead_receiver_delays_no_messages_and_later_gets_all_events_in_order() {
    let (cluster, address) = cluster_and_dead_receiver(2, &[MESSAGES]);
    let bob = cluster.user_of(1, "bob");
    let carol = cluster.user_of(1, "carol");
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    let (mut carol_client, _) = session_at(&cluster.nodes[1], &carol);
    let mut sessions = Vec::new();
    for _ in 0..10 {
        let session = connect_and_close(&cluster.nodes[1], &bob);
        sessions.extend([session.clone(), session]);
        // The `disconnected` event is queued shortly after the session closes. The queue also holds
        // Carol's `connected` event.
        wait_until(DELIVERY_TIMEOUT, "the disconnect event is queued", || {
            counts(&cluster.nodes[1])[3] > sessions.len() as u64
        });
    }
    let has_retried = || counts(&cluster.nodes[1])[1] >= 2;
    wait_until(DELIVERY_TIMEOUT, "the node has retried", has_retried);
    let start = Instant::now();
    for number in 0..50 {
        let [id, stored, transient] = ["m", "k", "p"].map(|kind| format!("{kind}{number}"));
        assert_eq!(alice.store_accepted(&bob, &id, "1"), 2);
        assert_eq!(alice.store_accepted(&carol, &stored, "1"), 2);
        assert_eq!(alice.deliver(&carol, &transient, "1"), "sent");
        carol_client.expect_messages(&[&stored, &transient]);
    }
    let elapsed = start.elapsed();
    assert!(elapsed < scaled(TIMEOUT), "150 messages took {elapsed:?}");
    assert_eq!(counts(&cluster.nodes[1])[0], 0, "no event was sent");
    assert_eq!(counts(&cluster.nodes[1])[3], 21);
    assert_eq!(
        counts(&cluster.nodes[0])[3],
        1,
        "only alice's event is queued"
    );
    cluster.nodes[1].wait_for_log("the webhook receiver did not accept a request");

    let receiver = Receiver::start(address, |_| 200);
    let events = receiver.wait_for(&bob, 20);
    let reported: Vec<_> = events
        .iter()
        .filter_map(|event| event["session"].as_str())
        .collect();
    assert_eq!(reported, sessions);
    let expected: Vec<_> = (0..50).map(|number| format!("m{number}")).collect();
    assert_eq!(
        message_ids(&receiver.wait_for(&format!("inbox:{bob}"), 50)),
        expected
    );
    receiver.wait_for(&carol, 1);
    receiver.wait_for("alice", 1);
    for node in &cluster.nodes {
        wait_until(DELIVERY_TIMEOUT, "no event is queued", || {
            counts(node)[3] == 0
        });
        assert_eq!(counts(node)[2], 0, "no event was dropped");
    }
    receiver.verify();
}

#[test]
fn failed_events_are_retried_before_later_ones() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&attempts);
    let flags = ["--webhook-timeout", "5s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, move |_| {
        // The first three requests fail.
        let statuses = [500, NO_RESPONSE, 429];
        let number = counter.fetch_add(1, Ordering::SeqCst);
        statuses.get(number).copied().unwrap_or(200)
    });
    let (alice, session) = session_at(&cluster.nodes[0], "alice");
    // Queue a second event for the same user while the first is still being retried.
    alice.close();
    let events = receiver.wait_for("alice", 2);
    assert_eq!(events[0]["type"], "connected");
    assert_eq!(events[1]["type"], "disconnected");
    assert_eq!(events[1]["session"], session);
    let requests = receiver.requests();
    assert!(attempts.load(Ordering::SeqCst) >= 4);
    for request in &requests[..4] {
        assert_eq!(
            request.events()[0],
            events[0],
            "a retry carries the same event and ID"
        );
    }
    receiver.verify();
    let node = &cluster.nodes[0];
    wait_until(DELIVERY_TIMEOUT, "counters match", || {
        counts(node) == [2, 3, 0, 0]
    });
}

#[test]
fn success_status_with_an_endless_body_accepts_the_events() {
    let flags = ["--webhook-timeout", "3s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, |_| ENDLESS_BODY);
    let node = &cluster.nodes[0];
    let session = connect_and_close(node, "alice");
    let events = receiver.wait_for("alice", 2);
    assert_eq!(events[0]["type"], "connected");
    assert_eq!(events[1]["type"], "disconnected");
    assert_eq!(events[1]["session"], session);
    wait_until(DELIVERY_TIMEOUT, "counters match", || {
        counts(node) == [2, 0, 0, 0]
    });
    receiver.verify();
}

#[test]
fn accepted_event_is_counted_before_the_response_ends() {
    // The webhook timeout outlasts the test's deadline.
    let flags = ["--webhook-timeout", "5m"];
    let (cluster, _receiver) = cluster_and_receiver(1, &flags, |_| ENDLESS_BODY);
    let (alice, _) = session_at(&cluster.nodes[0], "alice");
    wait_until(DELIVERY_TIMEOUT, "the event is counted", || {
        counts(&cluster.nodes[0]) == [1, 0, 0, 0]
    });
    alice.close();
}

#[test]
fn one_users_hanging_events_delay_few_other_users() {
    let flags = ["--webhook-timeout", "60s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, |request| {
        let stuck = |event: &Value| event["user"] == "stuck";
        if request.events().iter().any(stuck) {
            NO_RESPONSE
        } else {
            200
        }
    });
    let (stuck, _) = session_at(&cluster.nodes[0], "stuck");
    let users: Vec<_> = (0..32).map(|number| format!("user{number}")).collect();
    for user in &users {
        connect_and_close(&cluster.nodes[0], user);
    }
    // One in 16 users shares the stuck queue, so 2 of these 32 on average.
    wait_until(Duration::from_secs(20), "most users' events arrive", || {
        let reported = users
            .iter()
            .filter(|user| receiver.events_of(user).len() == 2);
        reported.count() >= 24
    });
    stuck.close();
}

#[test]
fn event_rejected_with_400_becomes_a_gap_and_the_rest_are_sent() {
    let held = Arc::new(AtomicBool::new(true));
    let holding = Arc::clone(&held);
    let (cluster, receiver) = cluster_and_receiver(2, &[MESSAGES], move |request| {
        if holding.load(Ordering::SeqCst) {
            return 503;
        }
        let bad = |event: &Value| event["type"] == "message" && event["message_id"] == "bad";
        if request.events().iter().any(bad) {
            400
        } else {
            200
        }
    });
    let bob = cluster.user_of(1, "bob");
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    for id in ["m1", "bad"] {
        alice.store_accepted(&bob, id, "1");
    }
    held.store(false, Ordering::SeqCst);
    wait_until(DELIVERY_TIMEOUT, "the event is rejected on its own", || {
        receiver
            .requests()
            .iter()
            .any(|request| request.status == 400 && request.events().len() == 1)
    });
    for id in ["m2", "m3"] {
        alice.store_accepted(&bob, id, "1");
    }
    // Only the acceptance of another stream's event shows that the receiver is up.
    alice.store_accepted(&cluster.user_of(1, "carol"), "other", "1");
    let events = receiver.wait_for(&format!("inbox:{bob}"), 4);
    let (gaps, others): (Vec<_>, Vec<_>) =
        events.into_iter().partition(|event| event["type"] == "gap");
    assert_eq!(message_ids(&others), ["m1", "m2", "m3"]);
    assert_eq!(message_ids(&gaps), ["bad"]);
    assert_eq!(cluster.nodes[1].metric("ringpost_feed_dropped_total"), 1);
}

/// Sends a message to a room, followed by `change`. The receiver responds to events of type `kind`
/// with `status` twelve times, while it accepts those of other streams. Returns the types of the
/// room's first two events.
fn types_after_failures(kind: &'static str, status: u16, change: impl FnOnce(&Node)) -> Vec<Value> {
    const FAILURES: usize = 12;
    let failures = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&failures);
    let flags = ["--webhook-events=message,changed,removed"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, move |request| {
        let events = request.events();
        let is_bad = |event: &Value| event["stream"] == "room:r" && event["type"] == kind;
        if counter.load(Ordering::SeqCst) >= FAILURES || !events.iter().any(is_bad) {
            return 200;
        }
        counter.fetch_add(usize::from(events.len() == 1), Ordering::SeqCst);
        status
    });
    let node = &cluster.nodes[0];
    node.post_numbered(&json!({"room": "r"}), 0..1);
    change(node);
    let mut sent = 0;
    wait_until(6 * TIMEOUT, "the event is retried", || {
        node.post_numbered(&json!({"room": "other"}), sent..sent + 1);
        sent += 1;
        assert_eq!(node.metric("ringpost_feed_dropped_total"), 0);
        failures.load(Ordering::SeqCst) >= FAILURES
    });
    let events = receiver.wait_for("room:r", 2);
    events.iter().map(|event| event["type"].clone()).collect()
}

#[test]
fn an_event_that_fails_with_500_while_others_succeed_is_kept() {
    let send = |node: &Node| node.post_numbered(&json!({"room": "r"}), 1..2);
    assert_eq!(
        types_after_failures("message", 500, send),
        ["message", "message"]
    );
}

#[test]
fn a_delete_that_is_rejected_with_400_is_kept() {
    let delete =
        json!({"type": "delete", "from": "ann", "to": {"room": "r"}, "id": "d", "target": "0"});
    let send = |node: &Node| _ = node.call_admin("POST", "/v1/send", &delete.to_string());
    assert_eq!(
        types_after_failures("changed", 400, send),
        ["message", "changed"]
    );
}

#[test]
fn poison_events_do_not_block_other_users() {
    let (cluster, receiver) = cluster_and_receiver(1, &[MESSAGES], |request| {
        let is_bad = |event: &Value| event["body"] == 17;
        if request.events().iter().any(is_bad) {
            500
        } else {
            200
        }
    });
    let (mut mallory, _) = session_at(&cluster.nodes[0], "mallory");
    let (mut shop, _) = session_at(&cluster.nodes[0], "shop");
    for number in 0..60 {
        mallory.store_accepted(&format!("away{number}"), &format!("m{number}"), "17");
        shop.store_accepted(&format!("other{number}"), &format!("m{number}"), "1");
    }
    for number in 0..60 {
        receiver.wait_for(&format!("inbox:other{number}"), 1);
    }
}

#[test]
fn temporary_404s_lose_no_events() {
    let is_deployed = Arc::new(AtomicBool::new(false));
    let deployed = Arc::clone(&is_deployed);
    let respond = move |_: &_| {
        if deployed.load(Ordering::SeqCst) {
            200
        } else {
            404
        }
    };
    let (cluster, receiver) = cluster_and_receiver(1, &[MESSAGES], respond);
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    for id in ["m1", "m2", "m3"] {
        alice.store_accepted("bob", id, "1");
    }
    wait_until(DELIVERY_TIMEOUT, "the node has retried", || {
        receiver.requests().len() >= 4
    });
    is_deployed.store(true, Ordering::SeqCst);
    assert_eq!(
        message_ids(&receiver.wait_for("inbox:bob", 3)),
        ["m1", "m2", "m3"]
    );
    receiver.wait_for("alice", 1);
    assert_eq!(counts(&cluster.nodes[0])[2], 0, "no event was dropped");
}

#[test]
fn full_queue_drops_new_events() {
    let flags = ["--max-message-bytes=100", "--webhook-queue-bytes=100"];
    let (cluster, address) = cluster_and_dead_receiver(1, &flags);
    let node = &cluster.nodes[0];
    let sessions = [(); 5].map(|()| connect_and_close(node, "bob"));
    wait_until(DELIVERY_TIMEOUT, "four events fit", || {
        counts(node)[2..] == [6, 4]
    });
    node.wait_for_log("dropping webhook events");
    let receiver = Receiver::start(address, |_| 200);
    assert_eq!(receiver.wait_for("bob", 4)[0]["session"], sessions[0]);
}

#[test]
fn expired_events_are_dropped_and_counted() {
    let (cluster, address) = cluster_and_dead_receiver(1, &["--webhook-retry-for", "5s"]);
    let (alice, _) = session_at(&cluster.nodes[0], "alice");
    wait_until(DELIVERY_TIMEOUT, "the event is dropped", || {
        let [sent, retried, dropped, queued] = counts(&cluster.nodes[0]);
        (sent, dropped, queued) == (0, 1, 0) && retried > 0
    });
    let receiver = Receiver::start(address, |_| 200);
    alice.close();
    let events = receiver.wait_for("alice", 1);
    assert_eq!(events[0]["type"], "disconnected");
}

#[test]
fn drain_flushes_events_but_does_not_wait_long_for_a_dead_receiver() {
    let (mut cluster, receiver) = cluster_and_receiver(2, &["--drain-timeout", "12s"], |_| 200);
    let bob = cluster.user_of(1, "bob");
    let carol = cluster.user_of(0, "carol");
    let (mut bob_client, _) = session_at(&cluster.nodes[1], &bob);
    cluster.nodes[1].signal(Signal::Terminate);
    let (_, code) = bob_client.read_to_close(DELIVERY_TIMEOUT);
    assert!(code.is_some());
    assert!(cluster.nodes[1].wait_exit(DELIVERY_TIMEOUT).success());
    let events = receiver.wait_for(&bob, 2);
    assert_eq!(events[1]["type"], "disconnected");

    drop(receiver);
    let (mut carol_client, _) = session_at(&cluster.nodes[0], &carol);
    cluster.nodes[0].signal(Signal::Terminate);
    let _ = carol_client.read_to_close(DELIVERY_TIMEOUT);
    let status = cluster.nodes[0].wait_exit(Duration::from_secs(13));
    assert!(status.success(), "{status}");
    cluster.nodes[0].wait_for_log("accepted 2 events; they are lost");
}
