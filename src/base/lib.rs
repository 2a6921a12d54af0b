//! IDs, errors, configuration, metrics and utilities.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(feature = "server")]
pub mod config;
pub mod error;
pub mod id;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod upgrade;
#[doc(hidden)]
pub mod util;
