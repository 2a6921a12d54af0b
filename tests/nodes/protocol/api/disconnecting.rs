//! Backends close all sessions of a user.

use ringpost_testkit::{Cluster, PATIENCE, Signal, wait_until};
use serde_json::json;

use super::{call, look_up, session_at};

#[test]
fn sessions_of_a_user_are_closed_with_4510_on_all_nodes() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut carol = session_at(&cluster, 1, &cluster.user_of(1, "carol")).0;
    let target = format!("/v1/users/{bob}/sessions");
    for node in &cluster.nodes {
        let sessions = [0, 1, 1, 2].map(|index| session_at(&cluster, index, &bob).0);
        let response = call(node, "DELETE", &target, "");
        assert_eq!(response.status, 200, "{response:?}");
        assert_eq!(response.json(), json!({"user": bob, "closed": 4}));
        for mut session in sessions {
            assert_eq!(session.read_to_close(PATIENCE).1, Some(4510));
        }
        wait_until(PATIENCE, "bob is offline", || {
            look_up(node, &bob)["online"] == false
        });
        let again = call(node, "DELETE", &target, "").json();
        assert_eq!(again, json!({"user": bob, "closed": 0}));
    }
    carol.assert_quiet_and_alive();
    // The user may connect again.
    session_at(&cluster, 0, &bob).0.assert_quiet_and_alive();
}

#[test]
fn a_user_is_disconnected_although_the_owner_has_just_crashed() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut guest = session_at(&cluster, 0, &bob).0;
    let _home = session_at(&cluster, 1, &bob);
    cluster.nodes[1].signal(Signal::Kill);
    // The other nodes have not noticed the crash yet. Only the session on the first node is left.
    let target = format!("/v1/users/{bob}/sessions");
    let response = call(&cluster.nodes[2], "DELETE", &target, "");
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.json(), json!({"user": bob, "closed": 1}));
    assert_eq!(guest.read_to_close(PATIENCE).1, Some(4510));
}

#[test]
fn a_node_considered_dead_closes_the_sessions_when_it_returns() {
    // Two nodes will be away at once.
    let mut cluster = Cluster::of(5, &[]);
    // The third node owns the first user, so no other node knows that session. The second user is a guest.
    let users = [2, 0].map(|owner| cluster.user_of(owner, "bob"));
    let mut sessions = users.clone().map(|user| session_at(&cluster, 2, &user).0);
    let mut carol = session_at(&cluster, 2, &cluster.user_of(2, "carol")).0;
    cluster.nodes[2].signal(Signal::Stop);
    cluster.wait_down("n3", 3 * PATIENCE);
    for user in &users {
        let target = format!("/v1/users/{user}/sessions");
        let response = call(&cluster.nodes[0], "DELETE", &target, "");
        assert_eq!(response.status, 200, "{response:?}");
    }
    // A second crash before the streams have new copies would lose messages.
    wait_until(3 * PATIENCE, "every stream has its copies again", || {
        let mut live = cluster.running().filter(|node| node.id != "n3");
        live.all(|node| node.metric("ringpost_streams_under_replicated") == 0)
    });
    // The node that took the requests dies. The others have to repeat them to the third.
    cluster.nodes[0].signal(Signal::Kill);
    // It may have been the coordinator. A node that wakes up and gets no lease would close all its sessions.
    wait_until(3 * PATIENCE, "the others have another coordinator", || {
        let mut live = cluster.running().filter(|node| node.id != "n3");
        live.any(|node| node.metric("ringpost_is_coordinator") == 1)
    });
    cluster.nodes[2].signal(Signal::Continue);
    for session in &mut sessions {
        assert_eq!(session.read_to_close(3 * PATIENCE).1, Some(4510));
    }
    cluster.wait_settled(3 * PATIENCE);
    carol.assert_quiet_and_alive();
    session_at(&cluster, 2, &users[0])
        .0
        .assert_quiet_and_alive();
}

#[test]
fn a_disconnect_gets_504_if_a_node_does_not_answer() {
    // With this suspicion timeout, the paused node stays a member.
    let patient = ["--request-timeout", "500ms", "--suspicion-timeout", "20s"];
    let mut cluster = Cluster::of(2, &patient);
    let mut session = session_at(&cluster, 0, "bob").0;
    cluster.nodes[1].signal(Signal::Stop);
    let response = call(&cluster.nodes[0], "DELETE", "/v1/users/bob/sessions", "");
    cluster.nodes[1].signal(Signal::Continue);
    assert_eq!(response.status, 504, "{response:?}");
    assert_eq!(response.json()["error"]["code"], "unknown");
    assert_eq!(session.read_to_close(PATIENCE).1, Some(4510));
}
