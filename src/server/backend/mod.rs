//! Clients for the systems outside the cluster that a node calls.
//!
//! - `access` sends callbacks to the backend, and `leases` renews the permissions that they grant.
//! - `webhook` delivers events to the backend.
//! - `postgres` implements the archive and the outbox.
//! - `keys` fetches keys from identity providers.
//! - `http` and `signed` are the shared HTTP clients.
//!
//! Requests in the other direction, from the backend to a node, are handled by `service` and
//! `admin`.

pub(crate) mod access;
mod http;
pub(crate) mod keys;
pub(crate) mod leases;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod signed;
pub(crate) mod webhook;
