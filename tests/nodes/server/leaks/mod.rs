//! Leaks and injections: secrets and hostile names in logs, headers and metrics, and redirects to foreign addresses.
//! The nodes are real processes that log everything.

mod headers;
mod logs;
mod metrics;
mod origins;
mod peers;
mod redirects;

use ringpost_testkit::Cluster;

/// Starts a cluster whose nodes log everything.
fn talkative(count: usize, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::reserve(count).with(args);
    for node in &mut cluster.nodes {
        node.runner = ["env", "RUST_LOG=trace"].map(str::to_owned).to_vec();
    }
    cluster.started()
}

/// Returns the logs of all nodes.
fn logged(cluster: &Cluster) -> String {
    cluster
        .nodes
        .iter()
        .map(ringpost_testkit::Node::log_text)
        .collect()
}

/// Replaces every byte by its percent escape.
fn escaped(text: &str) -> String {
    let bytes = text.bytes().map(|byte| format!("%{byte:02X}"));
    bytes.collect::<Vec<_>>().concat()
}
