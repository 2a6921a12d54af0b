//! The operations that a node offers to backends and an embedding application, independent of
//! whether they arrive over HTTP or through the library API.
//!
//! - [`BackendService`] sends messages and manages users, rooms and members.
//! - [`Liveness`] and [`Readiness`] back the health probes.

mod backend;
mod liveness;
mod members;
mod pause;
mod readiness;

pub use self::backend::{BackendService, ROOMS_MAX};
pub use self::liveness::Liveness;
pub use self::readiness::{NotReady, Readiness};
