//! What a node calls outside of its cluster: the operator's backend (webhooks, and questions about rights), the operator's
//! database, and identity providers (for their keys).
//!
//! The other direction, the calls that a backend makes, is in `service` and `admin`.

pub(crate) mod access;
mod http;
pub(crate) mod keys;
pub(crate) mod leases;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod signed;
pub(crate) mod webhook;
