//! Requests to the operator's backend: webhooks, and questions about rights.

pub(crate) mod access;
pub(crate) mod leases;
pub(crate) mod signed;
pub(crate) mod webhook;
