//! Small general tools that know nothing of Ringpost.

pub(crate) mod backoff;
pub mod hidden;
pub mod json;
#[cfg(feature = "server")]
pub(crate) mod json_text;
pub(crate) mod lock;
#[cfg(feature = "server")]
pub(crate) mod map;
#[cfg(feature = "server")]
pub(crate) mod networks;
#[cfg(feature = "server")]
pub(crate) mod paged_map;
#[cfg(feature = "server")]
pub mod span;
#[cfg(feature = "server")]
pub(crate) mod trace;
