//! The operations that a node offers to backends, operators and an embedding application,
//! independent of whether they arrive over HTTP, gRPC or the library API.
//!
//! - [`BackendService`] sends messages and manages users, rooms and members.
//! - [`BackupService`] reads backups and restores them.
//! - [`Inspector`] runs operator queries across all nodes.
//! - [`Liveness`] and [`Readiness`] back the health probes.

mod backend;
mod backup;
mod inspector;
mod liveness;
mod members;
mod pause;
mod readiness;

pub(crate) use self::backend::{BackendService, ROOMS_MAX};
pub(crate) use self::backup::BackupService;
pub(crate) use self::inspector::{Inspector, Survey};
pub(crate) use self::liveness::Liveness;
pub(crate) use self::readiness::Readiness;
