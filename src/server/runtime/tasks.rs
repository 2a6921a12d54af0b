//! Tasks that are stopped together, and waited for.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::supervisor::Supervisor;

/// The tasks of a node.
#[derive(Debug, Clone)]
pub(crate) struct Tasks {
    /// All tasks, to wait for them.
    pub all: TaskTracker,
    pub stop: CancellationToken,
    /// Learns of panics.
    supervisor: Arc<Supervisor>,
}

impl Tasks {
    /// Creates the tasks of a node. They stop when the supervisor halts it.
    pub fn supervised(supervisor: &Arc<Supervisor>) -> Self {
        Self {
            all: TaskTracker::new(),
            stop: supervisor.halt.child_token(),
            supervisor: Arc::clone(supervisor),
        }
    }

    /// Runs the task of a connection or a request on the present runtime, until it ends or `stop` is cancelled.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(&self, task: F) {
        // Each poll of a token takes its lock, so each task gets a token of its own.
        let stop = self.stop.child_token();
        // Boxed, because the futures around a large one would keep and copy it several times.
        let task = stop.run_until_cancelled_owned(Box::pin(task));
        let supervisor = Arc::clone(&self.supervisor);
        self.all
            .spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
                if let Err(panic) = ended {
                    supervisor.connection_panicked(&panic);
                }
            }));
    }

    /// Like [`Self::spawn`], for a task that the node needs. Its panic halts the node, and the log has its `name`.
    pub fn spawn_essential<F: Future<Output: Send> + Send + 'static>(
        &self,
        name: &'static str,
        task: F,
    ) {
        self.spawn_essential_until(self.stop.clone(), name, task);
    }

    /// Like [`Self::spawn_essential`], with another token than `stop`.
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
                // Check the token first, so that the task is not polled again after the end.
                biased;
                () = end.cancelled() => {}
                _ = task => {}
            }
        };
        self.all
            .spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
                if let Err(panic) = ended {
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

/// Waits until a condition is met, or until `deadline`. It polls, so it is for the end of a node, not for requests.
pub(crate) async fn wait_until(deadline: Instant, is_met: impl Fn() -> bool) {
    while !is_met() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
