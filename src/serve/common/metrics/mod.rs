//! Prometheus metrics, and the alerts and short-term history that are built on them.
//!
//! Each metric is declared once, and its doc comment becomes both its help text and its entry in
//! the metrics reference. To add one, choose a module by how the value is obtained, and then run
//! `just generate`:
//!
//! - [`counters`] are incremented where an event occurs.
//! - [`gauges`] are kept up to date by the component that owns the value.
//! - [`readings`] are computed on each scrape.
//! - [`timings`] are latency histograms.
//!
//! [`history`] samples all of these for the built-in dashboard.

mod alerts;
pub mod counters;
pub mod gauges;
pub mod history;
pub mod readings;
pub mod timings;
