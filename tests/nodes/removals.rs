//! Removals that some nodes miss: on the other side of a split, on an old disk, or in a power failure.

use serde_json::{Value, json};

use crate::support::{Cluster, Node, PATIENCE, Response, Signal, http, wait_until};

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
    let answer = call(node, "DELETE", target, "");
    assert_eq!(answer.status, 200, "{answer:?}");
}

/// Returns the ids of the messages in a stream, such as `users/bob`.
#[track_caller]
fn stored(node: &Node, stream: &str) -> Vec<String> {
    let page = node.get_admin(&format!("/v1/{stream}/messages")).json();
    let messages = page["messages"].as_array().expect("a page");
    let id = |message: &Value| message["id"].as_str().expect("an id").to_owned();
    messages.iter().map(id).collect()
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    for index in nodes {
        cluster.nodes[*index].start_within(3 * PATIENCE);
    }
    cluster.wait_settled(4 * PATIENCE);
}

#[test]
fn removals_cover_messages_that_only_an_absent_node_has() {
    // Either side may be the one whose history goes on.
    for order in [[0, 1], [1, 0]] {
        let mut cluster = Cluster::reserve(2).with_disks("always");
        let [sender, remover] = order;
        if remover == 0 {
            start(&mut cluster, &[remover]);
            cluster.nodes[remover].signal(Signal::Kill);
        }
        start(&mut cluster, &[sender]);
        let node = &mut cluster.nodes[sender];
        send(node, "shop", &json!({"user": "bob"}), "in the inbox");
        send(node, "shop", &json!({"room": "desk"}), "in the room");
        let users: Vec<String> = (0..10).map(|number| format!("user{number}")).collect();
        for user in &users {
            send(node, "spammer", &json!({"user": user}), "spam");
            send(node, "shop", &json!({"user": user}), "stays");
        }
        node.signal(Signal::Kill);

        start(&mut cluster, &[remover]);
        let node = &cluster.nodes[remover];
        for target in [
            "users/bob/messages",
            "rooms/desk/messages",
            "users/spammer/sent",
        ] {
            remove(node, &format!("/v1/{target}"));
        }
        send(node, "spammer", &json!({"user": "bob"}), "later");
        // Only the disk has the marks now.
        cluster.nodes[remover].signal(Signal::Kill);

        start(&mut cluster, &[remover, sender]);
        let node = &cluster.nodes[sender];
        assert_eq!(stored(node, "users/bob"), ["later"]);
        assert_eq!(stored(node, "rooms/desk"), [""; 0]);
        for user in &users {
            assert_eq!(stored(node, &format!("users/{user}")), ["stays"]);
        }
    }
}

#[test]
fn a_removal_is_on_disk_when_it_is_answered() {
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
            (cluster.nodes.iter_mut()).for_each(|node| _ = node.wait_exit(4 * PATIENCE));
        }
        cluster.start_in_order(&[0, 1]);
        cluster.wait_settled(4 * PATIENCE);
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
fn a_removal_without_enough_copies_gets_503() {
    let mut cluster = Cluster::of(2, &["--min-copies", "2", "--request-timeout", "2s"]);
    send(&cluster.nodes[0], "shop", &json!({"user": "bob"}), "1");
    cluster.nodes[1].signal(Signal::Kill);
    for target in ["/v1/users/bob/messages", "/v1/users/shop/sent"] {
        let answer = call(&cluster.nodes[0], "DELETE", target, "");
        assert_eq!(answer.status, 503, "{answer:?}");
    }
}

#[test]
fn a_disk_that_has_missed_a_forgotten_removal_is_set_aside() {
    let cluster = Cluster::reserve(2).with_disks("always");
    let flags = [
        "--max-absence",
        "2s",
        "--request-timeout",
        "2s",
        "--dedupe-window",
        "4s",
    ];
    let mut cluster = cluster.with(&flags).started();
    send(
        &cluster.nodes[0],
        "shop",
        &json!({"user": "bob"}),
        "removed",
    );
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_settled(3 * PATIENCE);
    let node = &cluster.nodes[0];
    remove(node, "/v1/users/bob/messages");
    wait_until(3 * PATIENCE, "the mark is forgotten", || {
        node.metric("ringpost_removal_marks") == 0
    });
    send(node, "shop", &json!({"user": "bob"}), "later");
    start(&mut cluster, &[1]);
    assert_eq!(stored(&cluster.nodes[1], "users/bob"), ["later"]);
    let set_aside = |node: &Node| node.metric("ringpost_outdated_set_aside_total") > 0;
    let node = cluster.nodes.iter().find(|node| set_aside(node));
    node.expect("a node has counted it")
        .log_with("an outdated copy is set aside");
}
