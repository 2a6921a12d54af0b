//! Removing stored messages via the HTTP API.

use ringpost_testkit::{Cluster, Position, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{call, look_up, message, send, session_at};

fn send_accepted(cluster: &Cluster, message: &Value) {
    let (status, receipt) = send(&cluster.nodes[0], message);
    assert_eq!((status, &receipt["status"]), (200, &json!("accepted")));
}

#[test]
fn a_senders_messages_are_removed_from_all_replicas() {
    let mut cluster = Cluster::of(3, &[]);
    let users: Vec<_> = (0..3).map(|owner| cluster.user_of(owner, "bob")).collect();
    for user in &users {
        for (from, id) in [("spammer", "1"), ("carol", "2"), ("spammer", "3")] {
            let unique = format!("{user}-{id}");
            send_accepted(&cluster, &message(from, user, &unique, &json!(id)));
        }
    }
    send_accepted(
        &cluster,
        &json!({"from":"spammer","to":{"room":"lobby"},"id":"4","body":4}),
    );
    for removed in [7, 0] {
        let response = call(&cluster.nodes[1], "DELETE", "/v1/users/spammer/sent", "");
        assert_eq!(response.status, 200, "{response:?}");
        assert_eq!(response.json(), json!({"user":"spammer","removed":removed}));
    }
    // The removal must also hold on the followers that take over after a crash.
    cluster.nodes[0].signal(Signal::Kill);
    for user in &users {
        let url = format!("{}&redirect=never", cluster.nodes[1].url(user));
        let (mut session, _) = ringpost_testkit::Client::welcomed(&url);
        assert_eq!(session.expect("message")["body"], "2");
        session.assert_quiet_and_alive();
    }
}

#[test]
fn only_clients_with_unread_messages_notice_a_cleared_inbox() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    send_accepted(&cluster, &message("shop", &bob, "1", &json!(1)));
    let (mut session, _) = session_at(&cluster, 1, &bob);
    let first = Position::of(&session.expect("message"));
    send_accepted(&cluster, &message("shop", &bob, "2", &json!(2)));
    let second = Position::of(&session.expect("message"));
    session.close();
    wait_until(TIMEOUT, "the user is offline", || {
        look_up(&cluster.nodes[0], &bob)["online"] == false
    });
    let target = format!("/v1/users/{bob}/messages");
    let response = call(&cluster.nodes[0], "DELETE", &target, "");
    assert_eq!(response.json(), json!({"user":bob,"removed":2}));
    for (position, recovered) in [(first, false), (second, true)] {
        let url = format!(
            "{}&redirect=never{}",
            cluster.nodes[0].url(&bob),
            position.query()
        );
        let (mut session, welcome) = ringpost_testkit::Client::welcomed(&url);
        assert_eq!(welcome["recovered"], recovered, "{welcome}");
        session.assert_quiet_and_alive();
    }
    // The owner still deduplicates a retry of a removed message.
    let (_, receipt) = send(&cluster.nodes[0], &message("shop", &bob, "2", &json!(2)));
    assert_eq!(receipt["duplicate"], true, "{receipt}");
}

#[test]
fn a_removal_returns_504_if_a_node_is_unresponsive() {
    // The long suspicion timeout keeps the paused node in the cluster.
    let flags = ["--request-timeout", "500ms", "--suspicion-timeout", "20s"];
    let mut cluster = Cluster::of(2, &flags);
    cluster.nodes[1].signal(Signal::Stop);
    let response = call(&cluster.nodes[0], "DELETE", "/v1/users/bob/sent", "");
    cluster.nodes[1].signal(Signal::Continue);
    assert_eq!(response.status, 504, "{response:?}");
    assert_eq!(response.json()["error"]["code"], "unknown");
}

#[test]
fn a_returning_node_does_not_resurrect_removed_messages() {
    let mut cluster = Cluster::of(3, &[]);
    let users: Vec<_> = (0..3).map(|owner| cluster.user_of(owner, "bob")).collect();
    for user in &users {
        send_accepted(&cluster, &message("spammer", user, user, &json!(1)));
    }
    cluster.nodes[2].signal(Signal::Stop);
    // The request blocks until the paused node's partitions have failed over.
    let response = call(&cluster.nodes[0], "DELETE", "/v1/users/spammer/sent", "");
    assert_eq!(response.status, 200, "{response:?}");
    // A node that takes over a partition applies the tombstone by itself, so `removed` may not
    // count all three messages.
    for user in &users {
        let target = format!("/v1/users/{user}/messages");
        let inbox = call(&cluster.nodes[0], "GET", &target, "");
        assert_eq!(inbox.json()["messages"], json!([]), "{inbox:?}");
    }
    cluster.nodes[2].signal(Signal::Continue);
    cluster.wait_settled(3 * TIMEOUT);
    for (owner, user) in users.iter().enumerate() {
        session_at(&cluster, owner, user).0.assert_quiet_and_alive();
    }
}

#[test]
fn empty_removals_succeed_and_compaction_lists_all_nodes() {
    let cluster = Cluster::of(3, &[]);
    let node = &cluster.nodes[2];
    for target in [
        "users/bob/messages",
        "users/bob/sent",
        "rooms/lobby/messages",
    ] {
        let response = call(node, "DELETE", &format!("/v1/{target}"), "").json();
        assert_eq!(response["removed"], 0, "{target}");
    }
    let compacted = call(node, "POST", "/v1/compact", "").json();
    assert_eq!(compacted, json!({"nodes": ["n1", "n2", "n3"]}));
}
