//! Guest sessions whose node pauses, or that fall behind.

use std::time::Duration;

use ringpost_testkit::{Cluster, Position, Signal, TIMEOUT, wait_until, within};

use super::session_at;

#[test]
fn a_guest_gets_all_messages_after_its_node_was_declared_down() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 0, "alice", "").0;
    let (mut guest, _) = session_at(&cluster, 2, &bob, "");
    alice.store_accepted(&bob, "before", "1");
    guest.expect_messages(&["before"]);
    cluster.nodes[2].signal(Signal::Stop);
    wait_until(TIMEOUT, "the other nodes consider n3 down", || {
        let views = [0, 1].map(|index| cluster.nodes[index].view());
        views
            .iter()
            .all(|view| view.as_ref().is_some_and(|view| view.state("n3") == "down"))
    });
    alice.store_accepted(&bob, "meanwhile", "1");
    cluster.nodes[2].signal(Signal::Continue);
    cluster.wait_settled(3 * TIMEOUT);
    alice.store_accepted(&bob, "after", "1");
    guest.expect_messages(&["meanwhile", "after"]);
    guest.assert_quiet_and_alive();
}

#[test]
fn a_guest_that_missed_messages_is_closed_and_not_recovered() {
    let flags = ["--replicas", "1", "--max-inbox-messages", "5"];
    let mut cluster = Cluster::of(3, &flags);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 1, "alice", "").0;
    let (mut home, _) = session_at(&cluster, 1, &bob, "");
    let (mut guest, welcome) = session_at(&cluster, 0, &bob, "");
    // While the guest's node is paused, another device acks everything and the inbox drops the
    // oldest messages.
    cluster.nodes[0].signal(Signal::Stop);
    let mut last = 0;
    for number in 0..20 {
        alice.store_accepted(&bob, &format!("m{number}"), "1");
        let message = home.expect("message");
        home.ack(&message);
        home.assert_quiet_and_alive();
        last = Position::of(&message).offset;
    }
    cluster.nodes[0].signal(Signal::Continue);
    // The gap may go unnoticed until the next message.
    alice.store_accepted(&bob, "more", "1");
    let (texts, code) = guest.read_to_close(TIMEOUT);
    assert_eq!(code, Some(1012), "{texts:?}");
    let mut position = Position::of(&welcome);
    for text in &texts {
        let message = serde_json::from_str(text).expect("valid JSON");
        let next = Position::of(&message);
        assert_eq!(
            next.offset,
            position.offset + 1,
            "a message is missing: {texts:?}"
        );
        position = next;
    }
    assert!(position.offset < last - 5, "{position:?} of {last}");
    let (mut resumed, welcome) = session_at(&cluster, 0, &bob, &position.query());
    assert_eq!(welcome["recovered"], false, "{welcome}");
    let next = Position::of(&resumed.expect("message")).offset;
    assert!(next > position.offset + 1, "{next} after {position:?}");
}

#[test]
fn the_owner_does_not_resend_to_a_slow_guest() {
    // The inbox holds 15 MB, more than all the buffers between the owner and the client.
    let flags = [
        "--max-inbox-bytes",
        "16777216",
        "--max-user-inbox-quota",
        "100",
        "--heartbeat-interval",
        "10m",
    ];
    let cluster = Cluster::of(2, &flags);
    let bob = cluster.user_of(1, "bob");
    let mut alice = session_at(&cluster, 1, "alice", "").0;
    let body = format!("\"{}\"", "x".repeat(60_000));
    let ids: Vec<String> = (0..250).map(|number| format!("m{number}")).collect();
    for id in &ids {
        alice.store_accepted(&bob, id, &body);
    }
    let (mut guest, _) = session_at(&cluster, 0, &bob, "");
    let deliveries = || cluster.nodes[1].metric("ringpost_deliveries_total");
    let batches_max = 4;
    wait_until(
        3 * TIMEOUT,
        "the owner sends the guest at most a few batches in 2 s",
        || {
            let before = deliveries();
            within(Duration::from_secs(2), || {
                deliveries() > before + batches_max
            })
            .is_none()
        },
    );
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    guest.expect_messages(&ids);
}
