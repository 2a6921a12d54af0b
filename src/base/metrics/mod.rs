//! What a node counts and measures, and the text of it for Prometheus.
//!
//! A new metric is one declaration, whose comment becomes its help: in [`counters`] for an event that is counted where it
//! happens, in [`gauges`] for an amount that its owner keeps up to date, or in [`readings`] for a value that is read at
//! each scrape.

mod alerts;
pub mod counters;
pub mod exposition;
pub mod gauges;
pub mod histogram;
pub mod history;
pub mod readings;
pub mod timings;
