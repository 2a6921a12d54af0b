//! `DELETE /v1/users/{user}/sessions`, which closes a user's sessions on all nodes.

use ringpost_testkit::{Cluster, Signal, TIMEOUT, wait_until};
use serde_json::json;

use super::{call, look_up, session_at};

#[test]
fn a_users_sessions_are_closed_with_4510_on_all_nodes() {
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
            assert_eq!(session.read_to_close(TIMEOUT).1, Some(4510));
        }
        wait_until(TIMEOUT, "bob is offline", || {
            look_up(node, &bob)["online"] == false
        });
        let again = call(node, "DELETE", &target, "").json();
        assert_eq!(again, json!({"user": bob, "closed": 0}));
    }
    carol.assert_quiet_and_alive();
    // A disconnect is not a ban: the user can reconnect.
    session_at(&cluster, 0, &bob).0.assert_quiet_and_alive();
}

#[test]
fn a_disconnect_works_right_after_the_owner_crashes() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut guest = session_at(&cluster, 0, &bob).0;
    let _home = session_at(&cluster, 1, &bob);
    cluster.nodes[1].signal(Signal::Kill);
    // The other nodes have not noticed the crash yet. Only the session on n1 is left.
    let target = format!("/v1/users/{bob}/sessions");
    let response = call(&cluster.nodes[2], "DELETE", &target, "");
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.json(), json!({"user": bob, "closed": 1}));
    assert_eq!(guest.read_to_close(TIMEOUT).1, Some(4510));
}

#[test]
fn a_node_declared_down_closes_the_sessions_when_it_returns() {
    // Five nodes, because two will be down at the same time.
    let mut cluster = Cluster::of(5, &[]);
    // n3 owns the first user, so no other node knows about that session. The second user is a
    // guest.
    let users = [2, 0].map(|owner| cluster.user_of(owner, "bob"));
    let mut sessions = users.clone().map(|user| session_at(&cluster, 2, &user).0);
    let mut carol = session_at(&cluster, 2, &cluster.user_of(2, "carol")).0;
    cluster.nodes[2].signal(Signal::Stop);
    cluster.wait_down("n3", 3 * TIMEOUT);
    for user in &users {
        let target = format!("/v1/users/{user}/sessions");
        let response = call(&cluster.nodes[0], "DELETE", &target, "");
        assert_eq!(response.status, 200, "{response:?}");
    }
    // A second crash before re-replication finishes would lose messages.
    wait_until(3 * TIMEOUT, "all streams are fully replicated", || {
        let mut live = cluster.running().filter(|node| node.id != "n3");
        live.all(|node| node.metric("ringpost_streams_under_replicated") == 0)
    });
    // Kill the node that handled the requests, so that the others have to replay them to n3.
    cluster.nodes[0].signal(Signal::Kill);
    // n1 may have been the coordinator. If n3 resumed and could not get a lease, it would close all
    // its sessions.
    wait_until(3 * TIMEOUT, "a new coordinator is elected", || {
        let mut live = cluster.running().filter(|node| node.id != "n3");
        live.any(|node| node.metric("ringpost_is_coordinator") == 1)
    });
    cluster.nodes[2].signal(Signal::Continue);
    for session in &mut sessions {
        assert_eq!(session.read_to_close(3 * TIMEOUT).1, Some(4510));
    }
    cluster.wait_settled(3 * TIMEOUT);
    carol.assert_quiet_and_alive();
    session_at(&cluster, 2, &users[0])
        .0
        .assert_quiet_and_alive();
}

#[test]
fn a_disconnect_returns_504_if_a_node_is_unresponsive() {
    // The long suspicion timeout keeps the paused node in the cluster.
    let flags = ["--request-timeout", "500ms", "--suspicion-timeout", "20s"];
    let mut cluster = Cluster::of(2, &flags);
    let mut session = session_at(&cluster, 0, "bob").0;
    cluster.nodes[1].signal(Signal::Stop);
    let response = call(&cluster.nodes[0], "DELETE", "/v1/users/bob/sessions", "");
    cluster.nodes[1].signal(Signal::Continue);
    assert_eq!(response.status, 504, "{response:?}");
    assert_eq!(response.json()["error"]["code"], "unknown");
    assert_eq!(session.read_to_close(TIMEOUT).1, Some(4510));
}
