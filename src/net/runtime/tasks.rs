//! Spawns a node's tasks so that they can be stopped and awaited as a group.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::supervisor::Supervisor;

/// The set of tasks that belong to a node. Clones refer to the same set.
#[derive(Debug, Clone)]
pub struct Tasks {
    /// Tracks every spawned task, so that shutdown can wait for them.
    pub all: TaskTracker,
    pub stop: CancellationToken,
    /// Notified when a task panics.
    supervisor: Arc<Supervisor>,
}

impl Tasks {
    /// Creates an empty set whose tasks stop when `supervisor` halts the node.
    pub fn supervised(supervisor: &Arc<Supervisor>) -> Self {
        Self {
            all: TaskTracker::new(),
            stop: supervisor.halt.child_token(),
            supervisor: Arc::clone(supervisor),
        }
    }

    /// Spawns a connection or request task on the current runtime. It runs until it completes or
    /// `stop` is canceled.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(&self, task: F) {
        // Polling a token takes its lock, so give each task its own to avoid contention.
        let stop = self.stop.child_token();
        // Box the future. Otherwise each wrapper below would store and copy it, and it can be
        // large.
        let task = stop.run_until_cancelled_owned(Box::pin(task));
        let supervisor = Arc::clone(&self.supervisor);
        self.all
            .spawn(AssertUnwindSafe(task).catch_unwind().map(move |result| {
                if let Err(panic) = result {
                    supervisor.connection_panicked(&panic);
                }
            }));
    }

    /// Like [`Self::spawn`], but for a task that the node cannot run without. If it panics, the
    /// node halts and logs `name`.
    pub fn spawn_essential<F: Future<Output: Send> + Send + 'static>(
        &self,
        name: &'static str,
        task: F,
    ) {
        self.spawn_essential_until(self.stop.clone(), name, task);
    }

    /// Like [`Self::spawn_essential`], but the task stops when `end` is canceled rather than
    /// `stop`.
    pub fn spawn_essential_until<F: Future<Output: Send> + Send + 'static>(
        &self,
        end: CancellationToken,
        name: &'static str,
        task: F,
    ) {
        let supervisor = Arc::clone(&self.supervisor);
        let task = Box::pin(task);
        let task = async move {
            tokio::select! {
                // Check the token first, so that the task is never polled after cancellation.
                biased;
                () = end.cancelled() => {}
                _ = task => {}
            }
        };
        self.all
            .spawn(AssertUnwindSafe(task).catch_unwind().map(move |result| {
                if let Err(panic) = result {
                    supervisor.fail(name, &panic);
                }
            }));
    }
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

/// Waits until `is_met` returns `true` or `deadline` passes. This polls, so use it during shutdown
/// and not on request paths.
pub async fn wait_until(deadline: Instant, is_met: impl Fn() -> bool) {
    while !is_met() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
