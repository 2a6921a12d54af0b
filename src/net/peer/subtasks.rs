//! An executor that runs an HTTP/2 connection's tasks inside the task that owns the connection.
//!
//! By default, hyper and tonic spawn one task for the connection and one per stream. Polling them
//! all from a single future has four benefits:
//!
//! - They stop as soon as that future is dropped.
//! - Their panics reach its supervisor.
//! - They move with it to another runtime.
//! - Messages pass between them without switching threads, or returning to the scheduler.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use futures_util::task::AtomicWaker;
use tokio::sync::mpsc;

type Subtask = BoxFuture<'static, ()>;

/// How often the set is polled in a row before other tasks get their turn. A message needs two or
/// three rounds to get from its queue to the socket.
const ROUNDS_MAX: usize = 4;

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
        let wakeup = Arc::<Wakeup>::default();
        let waker = Waker::from(Arc::clone(&wakeup));
        poll_fn(|task| {
            wakeup.task.register(task.waker());
            let cx = &mut Context::from_waker(&waker);
            for _ in 0..ROUNDS_MAX {
                wakeup.begin_round();
                if let Poll::Ready(output) = main.as_mut().poll(cx) {
                    return Poll::Ready(output);
                }
                while let Poll::Ready(Some(subtask)) = self.spawned.poll_recv(cx) {
                    self.running.push(subtask);
                }
                while self.running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
                if wakeup.try_sleep() {
                    return Poll::Pending;
                }
            }
            task.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }
}

/// A waker that wakes the task only while it is asleep.
///
/// Tokio treats a task that wakes itself as one that yields, and wakes another thread to steal it.
/// Subtasks wake each other for every message, and that system call would cost more than the message.
#[derive(Default)]
struct Wakeup {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wakeup {
    const ASLEEP: u8 = 0;
    const POLLING: u8 = 1;
    /// Another round is due, and the task knows it or will find out.
    const WOKEN: u8 = 2;

    fn begin_round(&self) {
        // Unlike a store, this makes the round see whatever was done before an earlier wakeup.
        self.state.swap(Self::POLLING, AcqRel);
    }

    /// Returns `false` if there has been a wakeup since the round began.
    fn try_sleep(&self) -> bool {
        self.state
            .compare_exchange(Self::POLLING, Self::ASLEEP, AcqRel, Acquire)
            .is_ok()
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(Self::WOKEN, AcqRel) == Self::ASLEEP {
            self.task.wake();
        }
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
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, AcqRel);
        }
    }

    /// Polls a future that must not complete, and returns the task's wakeups so far.
    fn poll(future: &mut (impl Future + Unpin), wakeups: &Arc<Wakeups>) -> usize {
        let waker = Waker::from(Arc::clone(wakeups));
        let polled = std::pin::Pin::new(future).poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());
        wakeups.0.load(Acquire)
    }

    #[test]
    fn a_message_passes_between_subtasks_with_one_wakeup_of_the_task() {
        let (subtasks, spawner) = Subtasks::new();
        let (input, mut first) = mpsc::unbounded_channel();
        let (middle, mut second) = mpsc::unbounded_channel();
        let (output, mut last) = mpsc::unbounded_channel();
        spawner.spawn(async move {
            while let Some(message) = second.recv().await {
                output.send(message).unwrap();
            }
        });
        spawner.spawn(async move {
            while let Some(message) = first.recv().await {
                middle.send(message).unwrap();
            }
        });
        let (mut running, wakeups) = (pin!(subtasks.run_until(pending::<()>())), Arc::default());
        assert_eq!(poll(&mut running, &wakeups), 0);
        for message in 1..=3 {
            input.send(message).unwrap();
            assert_eq!(poll(&mut running, &wakeups), message);
            assert_eq!(last.try_recv(), Ok(message));
        }
    }

    #[test]
    fn a_subtask_that_is_always_ready_lets_other_tasks_run() {
        let (subtasks, spawner) = Subtasks::new();
        spawner.spawn(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        let (mut running, wakeups) = (pin!(subtasks.run_until(pending::<()>())), Arc::default());
        assert_eq!(poll(&mut running, &wakeups), 1);
        assert_eq!(poll(&mut running, &wakeups), 2);
    }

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
