//! Clients cannot create metric series.

use std::collections::BTreeSet;

use ringpost_testkit::{Client, Cluster, Node, http};
use serde_json::json;

/// Returns the name and labels of every series.
fn series(node: &Node) -> BTreeSet<String> {
    let text = node.get_admin("/metrics").text();
    let samples = text
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    samples
        .map(|line| {
            line.rsplit_once(' ')
                .expect("a sample has a value")
                .0
                .to_owned()
        })
        .collect()
}

/// Returns the label names used in `series`.
fn labels(series: &BTreeSet<String>) -> BTreeSet<String> {
    let inner = |line: &String| Some(line.split_once('{')?.1.trim_end_matches('}').to_owned());
    let pairs: Vec<String> = series.iter().filter_map(inner).collect();
    let names = pairs
        .iter()
        .flat_map(|pairs| pairs.split(','))
        .filter_map(|pair| pair.split_once('='));
    names.map(|(name, _)| name.to_owned()).collect()
}

#[test]
fn users_rooms_and_paths_create_no_metric_series() {
    const USERS: usize = 500;
    // The test never reads from its sessions, so they would time out on pings.
    let cluster = Cluster::of(1, &["--heartbeat-interval", "10m"]);
    let node = &cluster.nodes[0];
    let before = series(node);
    assert!(before.len() > 20, "{before:?}");
    let mut clients: Vec<Client> = Vec::new();
    for number in 0..USERS {
        let (mut client, _) = Client::welcomed(&node.url(&format!("user-{number}")));
        let room = format!("room-{number}");
        client.send_json(&json!({"type": "join", "id": "j", "room": room}));
        client.send_json(&json!({"type": "send", "id": "m", "to": {"room": room}, "body": 1}));
        client.send_json(&json!({"type": format!("kind-{number}"), "id": "k"}));
        client.reply_to("k", ringpost_testkit::TIMEOUT);
        clients.push(client);
    }
    for number in 0..50 {
        for address in [node.listen, node.admin] {
            http::get(address, &format!("/path-{number}?user=a-{number}"))
                .expect("the node responds");
        }
        node.get_admin(&format!("/v1/users/user-{number}"));
        node.get_admin(&format!("/v1/rooms/room-{number}"));
    }
    assert_eq!(node.metric("ringpost_sessions"), 500);
    assert_eq!(series(node), before);
    let labels = labels(&before);
    // Clients have no influence on the values of these labels.
    let known = ["code", "le", "path", "qos", "version"].map(str::to_owned);
    assert_eq!(
        labels,
        BTreeSet::from(known),
        "add new labels to this test, but only if clients cannot choose their values"
    );
}
