//! Scrapes and parses a node's Prometheus metrics.

use std::net::SocketAddr;
use std::str::FromStr;

use crate::http;

/// One scrape, in the Prometheus text format.
#[derive(Debug, Default)]
pub struct Metrics(pub String);

impl Metrics {
    /// Scrapes an admin port. Returns `None` if the node does not respond.
    pub fn scrape(admin: SocketAddr) -> Option<Self> {
        let response = http::get(admin, "/metrics").ok()?;
        (response.status == 200).then(|| Self(response.text()))
    }

    /// Returns the value of one series, given its full name including labels.
    pub fn get<T: FromStr>(&self, series: &str) -> Option<T> {
        let value = self
            .0
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
        value.trim().parse().ok()
    }

    /// Sums a metric over all of its labels. Returns NaN, which fails every comparison, if the
    /// metric does not exist.
    pub fn sum(&self, name: &str) -> f64 {
        let values = self.0.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let value = rest.rsplit(' ').next()?.parse::<f64>().ok();
            value.filter(|_| rest.starts_with([' ', '{']))
        });
        values.reduce(|sum, value| sum + value).unwrap_or(f64::NAN)
    }
}
