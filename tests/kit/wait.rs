//! Deadline-based waiting, which tests use instead of fixed sleeps.

use std::cell::RefCell;
use std::fmt::Display;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// Default deadline for conditions that have no documented time limit. It allows for a busy
/// machine.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Scales a documented time limit by `RINGPOST_TEST_SLACK`, which gives slow or shared machines
/// more time.
///
/// # Panics
/// If the variable is not a number.
pub fn scaled(time: Duration) -> Duration {
    time * slack()
}

fn slack() -> u32 {
    crate::env_or("RINGPOST_TEST_SLACK", 1)
}

/// Bounds of the polling interval, which is otherwise 5% of the time waited so far. Polling backs
/// off because it takes CPU time from the nodes.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(100);

/// Number of tests in this process that are running a cluster.
static RUNNING: Mutex<u32> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    /// The permit that this thread's test holds, if any.
    static HELD: RefCell<Weak<Slot>> = const { RefCell::new(Weak::new()) };
}

/// A test's permit to run clusters, released when the last of them is dropped.
pub struct ClusterPermit {
    _slot: Arc<Slot>,
}

struct Slot;

/// Blocks until another cluster may run.
///
/// Deadlines assume that the machine is not overloaded, so only one cluster runs at a time, or two
/// with a small ring. With longer deadlines (`RINGPOST_TEST_SLACK`), up to three run concurrently.
/// A test's further clusters share its permit. Otherwise, tests that need two would deadlock.
pub fn cluster_permit() -> ClusterPermit {
    if let Some(slot) = HELD.with_borrow(Weak::upgrade) {
        return ClusterPermit { _slot: slot };
    }
    let has_small_ring = crate::node::partitions() != ringpost_cluster::ring::Partitions::DEFAULT;
    let limit = slack().clamp(if has_small_ring { 2 } else { 1 }, 3);
    let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let running = RELEASED.wait_while(running, |running| *running >= limit);
    *running.unwrap_or_else(PoisonError::into_inner) += 1;
    let slot = Arc::new(Slot);
    HELD.set(Arc::downgrade(&slot));
    ClusterPermit { _slot: slot }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        RELEASED.notify_one();
    }
}

/// Polls until `condition` holds. Returns the elapsed time, or `None` on timeout.
pub fn within(deadline: Duration, mut condition: impl FnMut() -> bool) -> Option<Duration> {
    let start = Instant::now();
    loop {
        if condition() {
            return Some(start.elapsed());
        }
        let remaining = deadline.checked_sub(start.elapsed())?;
        thread::sleep(
            (start.elapsed() / 20)
                .clamp(POLL_MIN, POLL_MAX)
                .min(remaining),
        );
    }
}

/// Polls until `condition`, described by `what`, holds. Returns the elapsed time.
///
/// # Panics
/// On timeout.
#[track_caller]
pub fn wait_until(deadline: Duration, what: &str, condition: impl FnMut() -> bool) -> Duration {
    let Some(elapsed) = within(deadline, condition) else {
        panic!("timed out after {deadline:?}, expected: {what}");
    };
    elapsed
}

/// Waits until a listener that has been dropped is closed. A child that another test is spawning
/// holds it until its `exec`, so the port still accepts connections, and cannot be bound.
#[track_caller]
pub fn wait_closed(address: SocketAddr) {
    wait_until(scaled(TIMEOUT), "the port is closed", || {
        TcpStream::connect(address).is_err()
    });
}

/// Retries `attempt` at a fixed interval until it succeeds. Use this instead of [`wait_until`] if
/// each attempt is expensive for the nodes.
///
/// # Panics
/// On timeout, with the last error.
#[track_caller]
pub fn retry<T, E: Display>(
    interval: Duration,
    deadline: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(
                start.elapsed() < deadline,
                "timed out after {deadline:?}: {error}"
            ),
        }
        thread::sleep(interval);
    }
}

/// Asserts that `condition`, described by `what`, stays true for the given time.
///
/// # Panics
/// As soon as the condition is false.
#[track_caller]
pub fn holds_for(time: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    if let Some(elapsed) = within(time, || !condition()) {
        panic!("no longer true after {elapsed:?}: {what}");
    }
}
