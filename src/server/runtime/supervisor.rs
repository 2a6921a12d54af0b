//! Decides what a panic means for a node.
//!
//! A panic in the task of one connection ends that connection. A panic in a task that the node needs, or under a lock,
//! halts the node as a crash would: its sockets close, and the replicas on other nodes take over. The supervisor never
//! ends the process, which may have other nodes or a program of its own. [`crate::Node::wait`] returns the reason.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use ringpost_base::error::RunError;
use ringpost_base::id::NodeId;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::POISONED;
use tokio_util::sync::CancellationToken;

/// The payload of a panic.
pub(crate) type Payload = Box<dyn Any + Send>;

/// Is told about the panics of one node's tasks, and halts the node if needed.
#[derive(Debug)]
pub(crate) struct Supervisor {
    node: NodeId,
    counters: Arc<Counters>,
    /// The first failure.
    failure: OnceLock<RunError>,
    /// Cancelled after a failure. It ends all tasks and threads of the node.
    pub halt: CancellationToken,
}

impl Supervisor {
    pub fn new(node: NodeId, counters: Arc<Counters>, halt: CancellationToken) -> Self {
        Self {
            node,
            counters,
            failure: OnceLock::new(),
            halt,
        }
    }

    /// Returns why the node was halted, if it was.
    pub fn failure(&self) -> Option<&RunError> {
        self.failure.get()
    }

    /// Halts the node, because a task that it needs has panicked.
    pub fn fail(&self, task: &'static str, panic: &Payload) {
        let message = message_of(panic).to_owned();
        let error = RunError::Panicked { task, message };
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(node = %self.node, %error, "the node stops, so that other nodes take over");
            self.halt.cancel();
        }
    }

    /// Handles a panic in the task of a connection or a request.
    pub fn connection_panicked(&self, panic: &Payload) {
        // The connection has met a poisoned lock, so the node's shared state is damaged.
        if message_of(panic) == POISONED {
            return self.fail("connection", panic);
        }
        self.counters.connection_panics.inc();
    }
}

/// Returns the text of a panic.
pub(crate) fn message_of(panic: &Payload) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message")
}

/// Returns the result of a joined task. If that task has panicked, resumes the panic in this one.
pub(crate) fn propagate_panic<T>(
    joined: Result<T, tokio::task::JoinError>,
) -> Result<T, tokio::task::JoinError> {
    joined.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => cancelled,
    })
}
