//! Clients for the HTTP services outside the cluster that a node calls.
//!
//! - `access` sends callbacks to the backend, and `leases` renews the permissions that they grant.
//! - `webhook` delivers events to the backend.
//! - `keys` fetches keys from identity providers.
//! - `http` and `signed` are the shared HTTP clients.
//!
//! Requests in the other direction, from the backend to a node, are handled by the
//! `ringpost-admin` crate.

pub(crate) mod access;
mod http;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod signed;
pub(crate) mod webhook;
