//! Small general tools that know nothing of Ringpost.

pub(crate) mod backoff;
pub mod json;
pub(crate) mod lock;
pub(crate) mod log_throttle;
pub(crate) mod map;
pub mod span;
pub(crate) mod trace;
