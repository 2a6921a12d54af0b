//! Log lines identify the peer, partition or user that they concern, exactly once.

use ringpost_testkit::client::Client;
use ringpost_testkit::{Cluster, Node, http};
use serde_json::{Value, json};

/// Starts two nodes, of which n1 logs text and n2 logs JSON. `filter` sets `RUST_LOG`, or is empty
/// for the default.
fn text_and_json(filter: &str) -> Cluster {
    let mut cluster = Cluster::reserve(2);
    for (node, format) in cluster.nodes.iter_mut().zip(["text", "json"]) {
        let variables = [
            format!("RUST_LOG={filter}"),
            format!("RINGPOST_LOG_FORMAT={format}"),
        ];
        node.runner = ["env".to_owned()].into_iter().chain(variables).collect();
    }
    cluster.started()
}

/// Waits for a log line that contains `words`, and returns it.
fn line_with(node: &Node, words: &str) -> String {
    let log = node.wait_for_log(words);
    let line = log.lines().find(|line| line.contains(words));
    line.expect("a matching line").to_owned()
}

fn json_with(node: &Node, words: &str) -> Value {
    serde_json::from_str(&line_with(node, words)).expect("the line is JSON")
}

#[test]
fn link_logs_identify_the_peer() {
    for filter in ["", "ringpost_links=info"] {
        let cluster = text_and_json(filter);
        let text = line_with(&cluster.nodes[0], "link is up");
        assert!(text.contains(" link{node=n1 peer=n2}: "), "{text}");
        assert_eq!(text.matches("peer=").count(), 1, "{text}");
        let json = json_with(&cluster.nodes[1], "link is up");
        assert_eq!(
            json["span"],
            json!({"name": "link", "node": "n2", "peer": "n1"})
        );
        assert_eq!(json["fields"], json!({"message": "link is up"}));
    }
}

#[test]
fn partition_logs_identify_the_partition() {
    let cluster = text_and_json("ringpost_messaging::subsystem=debug");
    let headers = [(
        "traceparent",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    )];
    for (owner, node) in cluster.nodes.iter().enumerate() {
        let to = json!({"user": cluster.user_of(owner, "bob")});
        let message = json!({"from": "shop", "to": to, "id": "m1", "body": 1}).to_string();
        let sent = http::call(
            node.admin,
            ("POST", "/v1/send"),
            &headers,
            message.as_bytes(),
        );
        assert_eq!(sent.expect("a response").status, 200);
    }
    let text = line_with(&cluster.nodes[0], "traced message");
    assert!(text.contains("partition{node=n1 partition="), "{text}");
    let json = json_with(&cluster.nodes[1], "traced message");
    assert_eq!(json["span"]["name"], "partition", "{json}");
    assert!(json["span"]["partition"].is_u64(), "{json}");
    assert_eq!(json["fields"]["id"], "m1");
}

#[test]
fn session_logs_identify_the_user() {
    let cluster = text_and_json("ringpost_frontend=debug");
    for node in &cluster.nodes {
        let url = format!("{}&redirect=never", node.url("alice"));
        Client::welcomed(&url).0.close();
    }
    let text = line_with(&cluster.nodes[0], "session ended");
    assert!(
        text.contains(r#" session{node=n1 user="alice" session="#),
        "{text}"
    );
    assert_eq!(text.matches("alice").count(), 1, "{text}");
    let json = json_with(&cluster.nodes[1], "session ended");
    assert_eq!(json["span"]["name"], "session", "{json}");
    assert_eq!(json["span"]["user"], r#""alice""#, "{json}");
}
