//! Information leaks and injection attacks: secrets or hostile input in logs, headers and metrics,
//! and open redirects.

mod headers;
mod logs;
mod metrics;
mod origins;
mod peers;
mod redirects;

use ringpost_testkit::Cluster;

/// Starts a cluster with trace logging enabled.
fn cluster_with_trace_logs(count: usize, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::reserve(count).with(args);
    for node in &mut cluster.nodes {
        node.runner = ["env", "RUST_LOG=trace"].map(str::to_owned).to_vec();
    }
    cluster.started()
}

/// Returns the concatenated logs of all nodes.
fn all_logs(cluster: &Cluster) -> String {
    cluster
        .nodes
        .iter()
        .map(ringpost_testkit::Node::log_text)
        .collect()
}

/// Percent-encodes every byte of `text`.
fn percent_encode(text: &str) -> String {
    let bytes = text.bytes().map(|byte| format!("%{byte:02X}"));
    bytes.collect::<Vec<_>>().concat()
}
