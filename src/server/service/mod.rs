//! What a node offers to operators, backends and its own program, whichever way they call: HTTP, gRPC or the library.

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
