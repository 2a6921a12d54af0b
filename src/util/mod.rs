//! Small general tools that know nothing of Ringpost.

pub(crate) mod backoff;
pub mod hidden;
pub mod json;
pub(crate) mod lock;
pub(crate) mod map;
pub(crate) mod networks;
pub mod span;
pub(crate) mod trace;
