//! The errors that end a node of any kind.

use crate::id::{Generation, NodeId};

/// The reason that a running node stopped on its own.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// A newer process started with the same node ID.
    #[error(
        "another process took over the node id {id}: it is at {peer} and was started later, \
         so this one is exiting"
    )]
    Replaced {
        /// The duplicated node ID.
        id: NodeId,
        /// The other process's generation.
        by: Generation,
        /// The other process's peer address, as `host:port`.
        peer: String,
    },
    /// A bug in Ringpost caused a panic in a critical task or while a lock was held. The node
    /// stopped as if it had crashed, and closed its sockets. It is safe to start a new node in its
    /// place.
    #[error("the node failed after a panic in task \"{task}\": {message}")]
    Panicked {
        /// The name of the task that failed.
        task: &'static str,
        /// The panic message.
        message: String,
    },
}
