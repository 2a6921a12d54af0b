//! The operations that a node offers to backends, operators and an embedding application,
//! independent of whether they arrive over HTTP or the library API.
//!
//! - [`BackendService`] sends messages and manages users, rooms and members.
//! - [`BackupService`] reads backups and restores them.
//! - [`Inspector`] runs operator queries across all nodes.
//! - [`list_rooms_by_name`] pages through all rooms, including those in the archive.
//! - [`Liveness`] and [`Readiness`] back the health probes.

mod backend;
mod backup;
mod inspector;
mod liveness;
mod members;
mod pause;
mod readiness;
mod room_catalog;

pub(crate) use self::backend::{BackendService, ROOMS_MAX};
pub(crate) use self::backup::{BackupService, Selection};
pub(crate) use self::inspector::{Inspector, Survey};
pub(crate) use self::liveness::Liveness;
pub(crate) use self::readiness::Readiness;
pub(crate) use self::room_catalog::list_rooms_by_name;
