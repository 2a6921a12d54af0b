//! An executor that runs an HTTP/2 connection's tasks inside the task that owns the connection.
//!
//! By default, hyper and tonic spawn one task for the connection and one per stream. Polling them
//! all from a single future has four benefits:
//!
//! - They stop as soon as that future is dropped.
//! - Their panics reach its supervisor.
//! - They move with it to another runtime.
//! - Messages pass between them without switching threads.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;

type Subtask = BoxFuture<'static, ()>;

/// A handle that adds tasks to a [`Subtasks`] set. It serves as the executor for hyper and tonic.
#[derive(Clone)]
pub struct Spawner(mpsc::UnboundedSender<Subtask>);

/// A set of tasks that make progress only while [`Subtasks::run`] is polled, and are canceled when
/// the set is dropped.
pub struct Subtasks {
    /// Drained on every poll. The connection's stream limit bounds the number of tasks.
    spawned: mpsc::UnboundedReceiver<Subtask>,
    running: FuturesUnordered<Subtask>,
}

impl Subtasks {
    /// Creates an empty set and its spawner.
    pub fn new() -> (Self, Spawner) {
        let (sender, spawned) = mpsc::unbounded_channel();
        let running = FuturesUnordered::new();
        (Self { spawned, running }, Spawner(sender))
    }

    /// Like [`Self::run`], but cancels the subtasks when `main` completes.
    pub async fn run_until<T>(mut self, main: impl Future<Output = T>) -> T {
        self.run(main).await
    }

    /// Polls `main` and the subtasks until `main` completes, and returns its output. Unfinished
    /// subtasks resume on the next call.
    pub async fn run<T>(&mut self, main: impl Future<Output = T>) -> T {
        let mut main = pin!(main);
        let running = &mut self.running;
        poll_fn(|cx| {
            if let Poll::Ready(output) = main.as_mut().poll(cx) {
                return Poll::Ready(output);
            }
            while let Poll::Ready(Some(subtask)) = self.spawned.poll_recv(cx) {
                running.push(subtask);
            }
            while running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            Poll::Pending
        })
        .await
    }
}

impl Spawner {
    /// Starts a subtask, or drops it if the [`Subtasks`] set no longer exists.
    pub fn spawn(&self, subtask: impl Future<Output = ()> + Send + 'static) {
        let _ = self.0.send(Box::pin(subtask));
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, subtask: F) {
        self.spawn(subtask);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn subtasks_can_spawn_others_and_end_with_the_main_future() {
        let (subtasks, spawner) = Subtasks::new();
        let (started, has_started) = oneshot::channel();
        let resource = Arc::new(());
        let inner = spawner.clone();
        let held = Arc::clone(&resource);
        spawner.spawn(async move {
            inner.spawn(async move {
                started.send(7).unwrap();
                pending::<()>().await;
                drop(held);
            });
        });
        assert_eq!(subtasks.run_until(has_started).await, Ok(7));
        assert_eq!(Arc::strong_count(&resource), 1);
    }

    #[tokio::test]
    #[should_panic(expected = "in a subtask")]
    async fn propagates_a_subtask_panic_to_the_owner() {
        let (subtasks, spawner) = Subtasks::new();
        spawner.spawn(async { panic!("in a subtask") });
        subtasks.run_until(pending::<()>()).await;
    }
}
