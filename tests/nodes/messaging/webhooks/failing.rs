//! Receivers that are down, fail, refuse events or do not answer. Messages are delivered meanwhile, and events stay in
//! order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ringpost_testkit::{Node, PATIENCE, Signal, promised, wait_until};
use serde_json::Value;

use super::receiver::{ENDLESS, Receiver, SILENCE};
use super::{DELIVERY, cluster_and_dead_receiver, cluster_and_receiver, come_and_go, session_at};

/// Adds an event of the feed for each message.
const MESSAGES: &str = "--webhook-events=connected,disconnected,message";

/// Returns a node's webhook counters: sent, retried, dropped and queued.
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
fn a_dead_receiver_delays_no_messages_and_later_gets_all_events_in_order() {
    let (cluster, address) = cluster_and_dead_receiver(2, &[MESSAGES]);
    let bob = cluster.user_of(1, "bob");
    let carol = cluster.user_of(1, "carol");
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    let (mut carols, _) = session_at(&cluster.nodes[1], &carol);
    let mut sessions = Vec::new();
    for _ in 0..10 {
        let session = come_and_go(&cluster.nodes[1], &bob);
        sessions.extend([session.clone(), session]);
        // The node queues the end shortly after it has noticed the end. The queue also has an event of Carol.
        wait_until(DELIVERY, "the end of the session is queued", || {
            counts(&cluster.nodes[1])[3] > sessions.len() as u64
        });
    }
    let failing = || counts(&cluster.nodes[1])[1] >= 2;
    wait_until(DELIVERY, "the node has tried again", failing);
    let start = Instant::now();
    for number in 0..50 {
        let [id, stored, passing] = ["m", "k", "p"].map(|kind| format!("{kind}{number}"));
        assert_eq!(alice.store_accepted(&bob, &id, "1"), 2);
        assert_eq!(alice.store_accepted(&carol, &stored, "1"), 2);
        assert_eq!(alice.deliver(&carol, &passing, "1"), "sent");
        carols.expect_messages(&[&stored, &passing]);
    }
    let took = start.elapsed();
    assert!(took < promised(PATIENCE), "150 messages took {took:?}");
    assert_eq!(counts(&cluster.nodes[1])[0], 0, "no event was sent");
    assert_eq!(counts(&cluster.nodes[1])[3], 21);
    assert_eq!(
        counts(&cluster.nodes[0])[3],
        1,
        "only alice's event is queued"
    );
    cluster.nodes[1].log_with("the webhook receiver did not accept a request");

    let receiver = Receiver::start(address, |_| 200);
    let events = receiver.wait_for(&bob, 20);
    let told: Vec<_> = events
        .iter()
        .filter_map(|event| event["session"].as_str())
        .collect();
    assert_eq!(told, sessions);
    let wanted: Vec<_> = (0..50).map(|number| format!("m{number}")).collect();
    assert_eq!(
        message_ids(&receiver.wait_for(&format!("inbox:{bob}"), 50)),
        wanted
    );
    receiver.wait_for(&carol, 1);
    receiver.wait_for("alice", 1);
    for node in &cluster.nodes {
        wait_until(DELIVERY, "no event is queued", || counts(node)[3] == 0);
        assert_eq!(counts(node)[2], 0, "no event was dropped");
    }
    receiver.verify();
}

#[test]
fn events_without_success_are_repeated_before_later_events() {
    let tries = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&tries);
    let flags = ["--webhook-timeout", "5s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, move |_| {
        // The fourth request is the first with success.
        let answers = [500, SILENCE, 429];
        let number = counter.fetch_add(1, Ordering::SeqCst);
        answers.get(number).copied().unwrap_or(200)
    });
    let (alice, session) = session_at(&cluster.nodes[0], "alice");
    // This causes an event of the same user, in the same queue, while the node repeats the first event.
    alice.close();
    let events = receiver.wait_for("alice", 2);
    assert_eq!(events[0]["type"], "connected");
    assert_eq!(events[1]["type"], "disconnected");
    assert_eq!(events[1]["session"], session);
    let requests = receiver.requests();
    assert!(tries.load(Ordering::SeqCst) >= 4);
    for request in &requests[..4] {
        assert_eq!(
            request.events()[0],
            events[0],
            "a repeat has the same event and id"
        );
    }
    receiver.verify();
    let node = &cluster.nodes[0];
    wait_until(DELIVERY, "counters match", || counts(node) == [2, 3, 0, 0]);
}

#[test]
fn events_are_accepted_with_a_success_whose_body_does_not_end() {
    let flags = ["--webhook-timeout", "3s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, |_| ENDLESS);
    let node = &cluster.nodes[0];
    let session = come_and_go(node, "alice");
    let events = receiver.wait_for("alice", 2);
    assert_eq!(events[0]["type"], "connected");
    assert_eq!(events[1]["type"], "disconnected");
    assert_eq!(events[1]["session"], session);
    wait_until(DELIVERY, "counters match", || counts(node) == [2, 0, 0, 0]);
    receiver.verify();
}

#[test]
fn an_accepted_event_is_counted_before_the_response_ends() {
    // The timeout is longer than the test waits.
    let flags = ["--webhook-timeout", "5m"];
    let (cluster, _receiver) = cluster_and_receiver(1, &flags, |_| ENDLESS);
    let (alice, _) = session_at(&cluster.nodes[0], "alice");
    wait_until(DELIVERY, "the event is counted", || {
        counts(&cluster.nodes[0]) == [1, 0, 0, 0]
    });
    alice.close();
}

#[test]
fn a_user_whose_events_get_no_answer_delays_few_other_users() {
    let flags = ["--webhook-timeout", "60s"];
    let (cluster, receiver) = cluster_and_receiver(1, &flags, |request| {
        let stuck = |event: &Value| event["user"] == "stuck";
        if request.events().iter().any(stuck) {
            SILENCE
        } else {
            200
        }
    });
    let (stuck, _) = session_at(&cluster.nodes[0], "stuck");
    let users: Vec<_> = (0..32).map(|number| format!("user{number}")).collect();
    for user in &users {
        come_and_go(&cluster.nodes[0], user);
    }
    // A sixteenth of the users share the queue: 2 of 32 on average.
    wait_until(
        Duration::from_secs(20),
        "the events of most users arrive",
        || {
            let told = users
                .iter()
                .filter(|user| receiver.events_of(user).len() == 2);
            told.count() >= 24
        },
    );
    stuck.close();
}

#[test]
fn an_event_rejected_with_400_leaves_a_gap_and_the_others_are_sent() {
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
    wait_until(DELIVERY, "the event fails alone", || {
        receiver
            .requests()
            .iter()
            .any(|request| request.status == 400 && request.events().len() == 1)
    });
    for id in ["m2", "m3"] {
        alice.store_accepted(&bob, id, "1");
    }
    let events = receiver.wait_for(&format!("inbox:{bob}"), 4);
    let (gaps, others): (Vec<_>, Vec<_>) =
        events.into_iter().partition(|event| event["type"] == "gap");
    assert_eq!(message_ids(&others), ["m1", "m2", "m3"]);
    assert_eq!(message_ids(&gaps), ["bad"]);
    assert_eq!(cluster.nodes[1].metric("ringpost_feed_dropped_total"), 1);
}

#[test]
fn events_that_the_receiver_fails_on_do_not_stop_those_of_other_users() {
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
fn a_receiver_that_answers_404_for_a_while_loses_no_event() {
    let is_deployed = Arc::new(AtomicBool::new(false));
    let deployed = Arc::clone(&is_deployed);
    let answer = move |_: &_| {
        if deployed.load(Ordering::SeqCst) {
            200
        } else {
            404
        }
    };
    let (cluster, receiver) = cluster_and_receiver(1, &[MESSAGES], answer);
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    for id in ["m1", "m2", "m3"] {
        alice.store_accepted("bob", id, "1");
    }
    wait_until(DELIVERY, "the node has tried again", || {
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
fn a_full_queue_drops_new_events() {
    let flags = ["--max-message-bytes=100", "--webhook-queue-bytes=100"];
    let (cluster, address) = cluster_and_dead_receiver(1, &flags);
    let node = &cluster.nodes[0];
    let sessions = [(); 5].map(|()| come_and_go(node, "bob"));
    wait_until(DELIVERY, "four events fit", || counts(node)[2..] == [6, 4]);
    node.log_with("webhook events are dropped");
    let receiver = Receiver::start(address, |_| 200);
    assert_eq!(receiver.wait_for("bob", 4)[0]["session"], sessions[0]);
}

#[test]
fn events_that_cannot_be_sent_in_time_are_dropped_and_counted() {
    let (cluster, address) = cluster_and_dead_receiver(1, &["--webhook-retry-for", "5s"]);
    let (alice, _) = session_at(&cluster.nodes[0], "alice");
    wait_until(DELIVERY, "the event is dropped", || {
        let [sent, retried, dropped, queued] = counts(&cluster.nodes[0]);
        (sent, dropped, queued) == (0, 1, 0) && retried > 0
    });
    let receiver = Receiver::start(address, |_| 200);
    alice.close();
    let events = receiver.wait_for("alice", 1);
    assert_eq!(events[0]["type"], "disconnected");
}

#[test]
fn a_drain_sends_the_last_events_and_does_not_wait_long_for_a_dead_receiver() {
    let (mut cluster, receiver) = cluster_and_receiver(2, &["--drain-timeout", "12s"], |_| 200);
    let bob = cluster.user_of(1, "bob");
    let carol = cluster.user_of(0, "carol");
    let (mut bobs, _) = session_at(&cluster.nodes[1], &bob);
    cluster.nodes[1].signal(Signal::Terminate);
    let (_, code) = bobs.read_to_close(DELIVERY);
    assert!(code.is_some());
    assert!(cluster.nodes[1].wait_exit(DELIVERY).success());
    let events = receiver.wait_for(&bob, 2);
    assert_eq!(events[1]["type"], "disconnected");

    drop(receiver);
    let (mut carols, _) = session_at(&cluster.nodes[0], &carol);
    cluster.nodes[0].signal(Signal::Terminate);
    let _ = carols.read_to_close(DELIVERY);
    let status = cluster.nodes[0].wait_exit(Duration::from_secs(13));
    assert!(status.success(), "{status}");
    cluster.nodes[0].log_with("accepted 2 events; they are lost");
}
