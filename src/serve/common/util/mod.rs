//! Data structures and helpers that only `serve` needs.

pub mod json_text;
pub mod paged_map;
pub mod span;
pub mod trace;
