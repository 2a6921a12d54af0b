//! Removed data stays removed, even if a node was absent for the removal or loses power after it.

use ringpost_testkit::{Cluster, Node, Response, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

fn call(node: &Node, method: &str, target: &str, body: &str) -> Response {
    let headers = [("Content-Type", "application/json")];
    let response = http::call(node.admin, (method, target), &headers, body.as_bytes());
    response.unwrap_or_else(|error| panic!("{method} {target}: {error}"))
}

#[track_caller]
fn send(node: &Node, from: &str, to: &Value, id: &str) {
    let message = json!({"from": from, "to": to, "id": id, "body": 1});
    let receipt = call(node, "POST", "/v1/send", &message.to_string()).json();
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

#[track_caller]
fn remove(node: &Node, target: &str) {
    let response = call(node, "DELETE", target, "");
    assert_eq!(response.status, 200, "{response:?}");
}

/// Returns the message IDs in a stream such as `users/bob`.
#[track_caller]
fn stored(node: &Node, stream: &str) -> Vec<String> {
    let page = node.get_admin(&format!("/v1/{stream}/messages")).json();
    let messages = page["messages"].as_array().expect("a page");
    let id = |message: &Value| message["id"].as_str().expect("an ID").to_owned();
    messages.iter().map(id).collect()
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    for index in nodes {
        cluster.nodes[*index].start_within(3 * TIMEOUT);
    }
    cluster.wait_settled(4 * TIMEOUT);
}

#[test]
fn a_node_that_missed_removals_does_not_resurrect_data_from_its_disk() {
    let mut cluster = Cluster::reserve(3).with_disks("always").started();
    // A room has the same owner as the user with the same name.
    let [bob, desk] = ["bob", "desk"].map(|prefix| cluster.user_of(2, prefix));
    let users = cluster.users_of(2, "user", 10);
    let node = &cluster.nodes[0];
    send(node, "shop", &json!({"user": bob}), "in the inbox");
    send(node, "shop", &json!({"room": desk}), "in the room");
    for user in &users {
        send(node, "spammer", &json!({"user": user}), "spam");
        send(node, "shop", &json!({"user": user}), "stays");
    }
    cluster.nodes[2].signal(Signal::Kill);
    cluster.wait_settled(4 * TIMEOUT);

    let node = &cluster.nodes[0];
    remove(node, &format!("/v1/users/{bob}/messages"));
    remove(node, &format!("/v1/rooms/{desk}/messages"));
    remove(node, "/v1/users/spammer/sent");
    send(node, "spammer", &json!({"user": bob}), "later");
    for node in &mut cluster.nodes[..2] {
        node.signal(Signal::Kill);
    }

    start(&mut cluster, &[2, 0, 1]);
    let node = &cluster.nodes[2];
    assert_eq!(stored(node, &format!("users/{bob}")), ["later"]);
    assert_eq!(stored(node, &format!("rooms/{desk}")), [""; 0]);
    for user in &users {
        assert_eq!(stored(node, &format!("users/{user}")), ["stays"]);
    }
}

#[test]
fn a_removal_is_durable_before_its_response() {
    let mut cluster = Cluster::reserve(2).with_disks("60s").started();
    let node = &cluster.nodes[0];
    send(node, "shop", &json!({"user": "bob"}), "removed");
    send(node, "shop", &json!({"user": "cy"}), "stays");
    for signal in [Signal::Terminate, Signal::Kill] {
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.signal(signal));
        if matches!(signal, Signal::Terminate) {
            cluster
                .nodes
                .iter_mut()
                .for_each(|node| _ = node.wait_exit(4 * TIMEOUT));
        }
        cluster.start_in_order(&[0, 1]);
        cluster.wait_settled(4 * TIMEOUT);
        let node = &cluster.nodes[0];
        assert_eq!(stored(node, "users/cy"), ["stays"]);
        if matches!(signal, Signal::Terminate) {
            assert_eq!(stored(node, "users/bob"), ["removed"]);
            remove(node, "/v1/users/bob/messages");
        }
    }
    assert_eq!(stored(&cluster.nodes[0], "users/bob"), [""; 0]);
}

#[test]
fn a_removal_without_a_quorum_returns_503() {
    let mut cluster = Cluster::of(2, &["--request-timeout", "2s"]);
    send(&cluster.nodes[0], "shop", &json!({"user": "bob"}), "1");
    cluster.nodes[1].signal(Signal::Kill);
    cluster.nodes[0].wait_cut_off();
    for target in ["/v1/users/bob/messages", "/v1/users/shop/sent"] {
        let response = call(&cluster.nodes[0], "DELETE", target, "");
        assert_eq!(response.status, 503, "{response:?}");
    }
}

#[test]
fn a_stale_disk_does_not_undo_a_removal_whose_tombstone_expired() {
    let cluster = Cluster::reserve(3).with_disks("always");
    let flags = [
        "--max-absence",
        "2s",
        "--request-timeout",
        "2s",
        "--dedupe-window",
        "4s",
    ];
    let mut cluster = cluster.with(&flags).started();
    let bob = cluster.user_of(1, "bob");
    send(&cluster.nodes[0], "shop", &json!({"user": bob}), "removed");
    cluster.nodes[1].signal(Signal::Kill);
    // A cluster counts as settled while n2 is merely suspect, and the failover could then outlast
    // the removal's 2 s timeout.
    cluster.wait_down("n2", 3 * TIMEOUT);
    cluster.wait_settled(3 * TIMEOUT);
    let node = &cluster.nodes[0];
    remove(node, &format!("/v1/users/{bob}/messages"));
    wait_until(3 * TIMEOUT, "the tombstone has expired", || {
        cluster
            .running()
            .all(|node| node.metric("ringpost_tombstones") == 0)
    });
    send(node, "shop", &json!({"user": bob}), "later");
    start(&mut cluster, &[1]);
    assert_eq!(
        stored(&cluster.nodes[1], &format!("users/{bob}")),
        ["later"]
    );
}
