//! A node's metrics at one moment.

use std::net::SocketAddr;

use ringpost_testkit::{Node, http};

pub struct Metrics(String);

impl Metrics {
    /// Returns `None` if the node does not answer.
    pub fn at(admin: SocketAddr) -> Option<Self> {
        let answer = http::get(admin, "/metrics").ok()?;
        (answer.status == 200).then(|| Self(answer.text()))
    }

    #[track_caller]
    pub fn of(node: &Node) -> Self {
        Self::at(node.admin).unwrap_or_else(|| panic!("{} shows no metrics", node.id))
    }

    /// Returns the sum of a metric over all its labels. It is NaN, which meets no target, if this build lacks the metric.
    pub fn sum(&self, name: &str) -> f64 {
        let values = self.0.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let value = rest.rsplit(' ').next()?.parse::<f64>().ok();
            value.filter(|_| rest.starts_with([' ', '{']))
        });
        values.reduce(|sum, value| sum + value).unwrap_or(f64::NAN)
    }

    /// Returns the bytes of old data that the node has fetched since its start.
    pub fn fetched_bytes(&self) -> f64 {
        self.sum("ringpost_fetched_bytes_total")
    }

    /// Returns the memory of all that the node stores.
    pub fn stored_bytes(&self) -> f64 {
        self.sum("ringpost_inbox_bytes")
    }
}
