//! Runs the tasks of one HTTP/2 connection inside the task that owns the connection.
//!
//! hyper and tonic would spawn a task for the connection and one for each stream. Running them as parts of
//! one future has four benefits. They end at the moment it is dropped, their panics reach its supervisor,
//! they move with it to another runtime, and a message passes between them without a change of thread.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;

type Subtask = BoxFuture<'static, ()>;

/// Adds tasks to a [`Subtasks`]. It is an executor for hyper and tonic.
#[derive(Clone)]
pub(super) struct Spawner(mpsc::UnboundedSender<Subtask>);

/// Tasks that run only while [`Subtasks::run`] is polled, and end when this is dropped.
pub(super) struct Subtasks {
    /// Emptied in each poll. The connection's limit of streams bounds the number of tasks.
    spawned: mpsc::UnboundedReceiver<Subtask>,
    running: FuturesUnordered<Subtask>,
}

impl Subtasks {
    /// Creates an empty set of tasks, and the handle that adds to it.
    pub fn new() -> (Self, Spawner) {
        let (sender, spawned) = mpsc::unbounded_channel();
        let running = FuturesUnordered::new();
        (Self { spawned, running }, Spawner(sender))
    }

    /// Like [`Self::run`], and ends the subtasks afterwards.
    pub async fn run_until<T>(mut self, main: impl Future<Output = T>) -> T {
        self.run(main).await
    }

    /// Runs `main` and the subtasks, and returns the output of `main`. The subtasks go on in the next call.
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
    /// Starts a subtask. It is dropped at once if the [`Subtasks`] are gone.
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
        let (inner, held) = (spawner.clone(), Arc::clone(&resource));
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
    async fn the_panic_of_a_subtask_reaches_the_owner() {
        let (subtasks, spawner) = Subtasks::new();
        spawner.spawn(async { panic!("in a subtask") });
        subtasks.run_until(pending::<()>()).await;
    }
}
