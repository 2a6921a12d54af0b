//! The node's panic policy.
//!
//! A panic in a connection's task ends only that connection. A panic in an essential task, or while
//! a lock is held, halts the node as if it had crashed: its sockets close, and other nodes
//! take over.
//!
//! The supervisor never exits the process, which may be hosting other nodes or an application. The
//! failure is reported through `Node::wait` instead.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use ringpost_base::error::RunError;
use ringpost_base::id::NodeId;
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::lock::POISONED;
use tokio_util::sync::CancellationToken;

/// A panic payload, as returned by `catch_unwind`.
pub(crate) type Payload = Box<dyn Any + Send>;

/// Receives the panics of a node's tasks, and halts the node when necessary.
#[derive(Debug)]
pub struct Supervisor {
    node: NodeId,
    metrics: Arc<SharedMetrics>,
    /// The first failure. Later ones are ignored.
    failure: OnceLock<RunError>,
    /// Canceled on failure, which stops all of the node's tasks and threads.
    pub halt: CancellationToken,
}

impl Supervisor {
    pub fn new(node: NodeId, metrics: Arc<SharedMetrics>, halt: CancellationToken) -> Self {
        Self {
            node,
            metrics,
            failure: OnceLock::new(),
            halt,
        }
    }

    /// Returns the failure that halted the node, if any.
    pub fn failure(&self) -> Option<&RunError> {
        self.failure.get()
    }

    /// Halts the node because the essential task named `task` panicked.
    pub fn fail(&self, task: &'static str, panic: &Payload) {
        let message = panic_message(panic).to_owned();
        let error = RunError::Panicked { task, message };
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(node = %self.node, %error,
                "stopping the node so that other nodes take over");
            self.halt.cancel();
        }
    }

    /// Handles a panic in a connection or request task.
    pub fn connection_panicked(&self, panic: &Payload) {
        // A poisoned lock means that the node's shared state may be corrupt.
        if panic_message(panic) == POISONED {
            return self.fail("connection", panic);
        }
        self.metrics.connection_panics.inc();
    }
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &Payload) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message")
}

/// Resumes a joined task's panic in the calling task. Any other result is returned unchanged.
pub fn propagate_panic<T>(
    joined: Result<T, tokio::task::JoinError>,
) -> Result<T, tokio::task::JoinError> {
    joined.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => cancelled,
    })
}
