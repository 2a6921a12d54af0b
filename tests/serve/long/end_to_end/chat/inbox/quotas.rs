//! Memory accounting for stored messages, and per-sender quotas.

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use serde_json::json;

use super::{send_all, session_at};

#[test]
fn a_sender_is_limited_to_its_memory_quota_and_others_can_still_send() {
    let cluster = Cluster::of(3, &["--max-node-inbox-bytes", "4194304"]);
    let mut greedy = session_at(&cluster, 0, "greedy", "").0;
    let body = format!("\"{}\"", "x".repeat(60_000));
    for number in 0..100 {
        greedy.send_stored(&format!("nobody{number}"), &format!("m{number}"), &body);
    }
    let receipts = (0..100).map(|number| greedy.reply_to(&format!("m{number}"), RECEIPT_TIMEOUT));
    let rejected: Vec<_> = receipts.filter(|r| outcome(r) != "accepted").collect();
    assert!((50..95).contains(&rejected.len()), "{}", rejected.len());
    for receipt in &rejected {
        assert_eq!(outcome(receipt), "inbox_full", "{receipt}");
        let reason = receipt["error"]["message"]
            .as_str()
            .expect("the error has a message");
        assert!(reason.contains("your share of the memory"), "{reason}");
    }
    let metric = |name: &str| {
        cluster
            .nodes
            .iter()
            .map(|node| node.metric(name))
            .sum::<u64>()
    };
    assert_eq!(
        metric("ringpost_messages_over_quota_total"),
        rejected.len() as u64
    );
    assert_eq!(metric("ringpost_messages_inbox_full_total"), 0);
    let log = cluster.nodes[0].wait_for_log("share of a node's memory");
    let names_sender =
        |line: &str| line.contains("share of a node's memory") && line.contains("greedy");
    assert!(log.lines().any(names_sender), "{log}");
    let mut alice = session_at(&cluster, 1, "alice", "").0;
    for number in 0..50 {
        alice.store_accepted(&format!("friend{number}"), &format!("m{number}"), "1");
    }
}

#[test]
fn one_sender_can_fill_half_of_an_inbox_and_backends_can_send_to_a_full_one() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "40"]);
    let bob = cluster.user_of(1, "bob");
    let mut eve = session_at(&cluster, 0, "eve", "").0;
    let mut alice = session_at(&cluster, 1, "alice", "").0;
    let names: Vec<String> = (0..20).map(|number| format!("m{number}")).collect();
    for name in &names {
        eve.store_accepted(&bob, name, "1");
    }
    let rejected = eve.store(&bob, "over", "1");
    assert_eq!(outcome(&rejected), "inbox_full", "{rejected}");
    let reason = rejected["error"]["message"]
        .as_str()
        .expect("the error has a message");
    assert!(
        reason.contains("your share of the recipient's inbox"),
        "{reason}"
    );
    for name in &names {
        alice.store_accepted(&bob, name, "1");
    }
    assert_eq!(outcome(&alice.store(&bob, "over", "1")), "inbox_full");
    let from_backend =
        |number: usize| json!({"from":"eve","to":{"user":bob},"id":format!("o{number}"),"body":1});
    send_all(&cluster.nodes[0], (0..40).map(from_backend));
    // Acked messages no longer count toward eve's quota.
    let (mut bob_session, _) = session_at(&cluster, 1, &bob, "");
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let messages = bob_session.expect_messages(&names);
    bob_session.ack(&messages[19]);
    wait_until(TIMEOUT, "eve can send again", || {
        outcome(&eve.store(&bob, "again", "1")) == "accepted"
    });
}

#[test]
fn one_sender_can_queue_500_messages_for_an_offline_user() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    for number in 0..500 {
        alice.send_stored(&bob, &format!("m{number}"), "1");
    }
    for number in 0..500 {
        let receipt = alice.reply_to(&format!("m{number}"), RECEIPT_TIMEOUT);
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
    }
}

#[test]
fn a_node_accounts_for_all_memory_used_by_inboxes_and_rooms() {
    const COUNT: usize = 8000;
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let send = |kind: &str, from: usize, count: usize| {
        for start in (from..from + count).step_by(500) {
            let message = |number: usize| {
                let to = format!("{kind}-{number:06}");
                json!({"from":"sender-8","to":{kind:to},"id":format!("{number:036}"),"body":"x".repeat(28)})
            };
            send_all(node, (start..start + 500).map(message));
        }
    };
    for kind in ["user", "room"] {
        // Each partition and each thread makes one-time allocations. Warm up nearly all partitions
        // first, to keep those out of the measurement.
        send(kind, 100_000, if kind == "user" { COUNT } else { 1000 });
        let counted = || node.metric("ringpost_inbox_bytes") / 1024;
        let before = (node.resident_kib(), counted());
        send(kind, 0, COUNT);
        let used = node.resident_kib() - before.0;
        let counted = usize::try_from(counted() - before.1).unwrap();
        assert!(
            used <= counted,
            "{kind}: {used} KiB used, {counted} KiB counted"
        );
    }
}
