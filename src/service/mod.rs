//! What a node offers to operators, backends and its own program, whichever way they call: HTTP, gRPC or the library.

mod backend;

pub(crate) use self::backend::BackendService;
