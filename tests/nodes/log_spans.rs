//! Lines of the log name the peer, the partition or the user that they are about, once.

use serde_json::{Value, json};

use crate::support::{Cluster, Node};

/// Starts two nodes: n1 logs text, and n2 JSON. `filter` is their `RUST_LOG`; empty for the default.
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

/// Waits for a line with these words, and returns it.
fn line_with(node: &Node, words: &str) -> String {
    let log = node.log_with(words);
    let line = log.lines().find(|line| line.contains(words));
    line.expect("the log has the words").to_owned()
}

fn json_with(node: &Node, words: &str) -> Value {
    serde_json::from_str(&line_with(node, words)).expect("the line is JSON")
}

#[test]
fn the_lines_of_a_link_name_the_peer() {
    for filter in ["", "ringpost::peer=info"] {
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
