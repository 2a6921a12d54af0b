//! Requests to the operator's backend: webhooks, and questions about rights.
//!
//! The other direction, the calls that a backend makes, is in `service` and `admin`.

pub(crate) mod access;
pub(crate) mod leases;
pub(crate) mod signed;
pub(crate) mod webhook;
