//! What a node counts and measures.

pub(crate) mod counters;
pub(crate) mod gauges;
