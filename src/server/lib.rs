//! All I/O: listeners, sessions, the router, gRPC peers, Raft, disk and database.

mod admin;
mod backend;
mod consensus;
mod credentials;
mod frontend;
pub mod handler;
mod net;
mod node;
mod peer;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod runtime;
mod service;
mod session;
mod storage;

pub use self::admin::openapi_json;
pub use self::frontend::client_paths;
pub use self::node::{ClientSide, Node, Ready, StartError};
