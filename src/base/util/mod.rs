//! General-purpose data structures and helpers.

pub mod backoff;
pub mod forwarded;
pub mod headers;
pub mod hidden;
pub mod json;
pub mod json_text;
pub mod lock;
pub mod map;
pub mod networks;
pub mod paged_map;
pub mod span;
pub mod trace;
