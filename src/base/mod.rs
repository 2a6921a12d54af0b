//! IDs, errors, configuration, metrics and utilities.

#[cfg(feature = "server")]
pub mod config;
pub mod error;
pub mod id;
#[cfg(feature = "server")]
pub(crate) mod metrics;
pub(crate) mod tls;
pub(crate) mod upgrade;
pub mod util;
