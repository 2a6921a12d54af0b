//! All I/O: listeners, sessions, the router, gRPC peers, Raft, disk and database.

pub(crate) mod admin;
pub mod api;
pub(crate) mod backend;
pub(crate) mod consensus;
pub(crate) mod credentials;
pub(crate) mod frontend;
pub mod handler;
pub(crate) mod net;
pub(crate) mod node;
pub(crate) mod peer;
pub mod router;
pub mod runtime;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod storage;
