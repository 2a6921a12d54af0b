//! File descriptor exhaustion.

use std::net::TcpStream;
use std::time::Duration;

use ringpost_testkit::{Client, Cluster, Handshake, TIMEOUT, holds_for, wait_until};

#[test]
fn keeps_links_and_recovers_after_running_out_of_file_descriptors() {
    if cfg!(not(target_os = "linux")) {
        return;
    }
    let mut cluster =
        Cluster::reserve(2).with(&["--handshake-timeout", "30s", "--max-connections", "1000"]);
    let limited = r#"ulimit -n 64; exec "$0" "$@""#;
    cluster.nodes[0].runner = ["bash", "-c", limited].map(str::to_owned).into();
    let cluster = cluster.started();
    let [node, other] = &cluster.nodes[..] else {
        panic!("the cluster has two nodes");
    };
    node.wait_for_log("this process may open 64 files");
    let url = |user: &str| format!("{}&hop=1", node.url(user));
    let (mut client, _) = Client::welcomed(&url("first"));
    let is_alive = || {
        let view = other.view();
        view.is_some_and(|view| view.state(&node.id) != "down")
    };
    // Give both nodes time to probe each other, which opens their gossip connections.
    holds_for(Duration::from_secs(1), "n2 considers n1 alive", is_alive);
    let mut connections: Vec<_> = (0..100)
        .map(|_| TcpStream::connect(node.listen).expect("the kernel accepts the connection"))
        .collect();
    // The node can no longer accept connections, even on its admin port, so check the log instead
    // of the metrics.
    let out_of_files = || node.log_text().contains("cannot accept connections");
    wait_until(
        TIMEOUT,
        "the node logs that it cannot accept connections",
        out_of_files,
    );
    client.assert_quiet_and_alive();
    holds_for(Duration::from_secs(3), "n2 considers n1 alive", is_alive);
    // The link still works in both directions: the message goes out, and its receipt comes back.
    let mut names = (0..100).map(|n| format!("far{n}"));
    let remote_user = names.find(|user| other.locate(user) == other.id);
    let remote_user = remote_user.expect("n2 owns some of the users");
    let (mut remote_client, _) = Client::welcomed(&other.url(&remote_user));
    assert_eq!(client.deliver(&remote_user, "m", "1"), "sent");
    remote_client.expect("message");
    connections.clear();
    let connected = || matches!(Handshake::to(&url("second")).try_connect(), Ok(Ok(_)));
    wait_until(TIMEOUT, "the node accepts clients again", connected);
    assert!(node.metric("ringpost_accept_errors_total") > 0);
    let log_count = node.log_text().matches("cannot accept connections").count();
    assert!(log_count <= 6, "logged {log_count} times in a few seconds");
    assert_eq!(node.metric("ringpost_links_connected"), 1);
    client.assert_quiet_and_alive();
}
