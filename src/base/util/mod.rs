//! General-purpose data structures and helpers.

pub mod backoff;
pub mod forwarded;
pub mod headers;
pub mod hidden;
pub mod json;
pub mod key_file;
pub mod lock;
pub mod map;
pub mod networks;
pub mod raw_json;
