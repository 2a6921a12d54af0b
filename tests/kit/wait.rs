//! Waiting for conditions with a deadline, never for a fixed time.

use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Deadline for conditions without a documented time limit. Long enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// Returns a documented time limit, multiplied by `RINGPOST_TEST_SLACK`. Machines that run debug builds beside other
/// work need more time.
///
/// # Panics
/// If the variable is not a number.
pub fn promised(time: Duration) -> Duration {
    time * slack()
}

fn slack() -> u32 {
    let slack = std::env::var("RINGPOST_TEST_SLACK");
    slack.map_or(1, |slack| {
        slack.parse().expect("RINGPOST_TEST_SLACK is a number")
    })
}

/// Time between two checks of a condition: a twentieth of the wait so far, within these bounds. The checks take processor time
/// from the nodes that they wait for.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(100);

/// Number of running clusters in this process.
static RUNNING: Mutex<u32> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// A running cluster, counted until dropped.
pub struct Turn(());

/// Waits until another cluster may run. The deadlines assume a machine that is not overloaded, so only one cluster runs
/// at a time, or up to three with longer deadlines (`RINGPOST_TEST_SLACK`).
pub fn turn() -> Turn {
    let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let running = ENDED.wait_while(running, |running| *running >= slack().min(3));
    *running.unwrap_or_else(PoisonError::into_inner) += 1;
    Turn(())
}

impl Drop for Turn {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        ENDED.notify_one();
    }
}

/// Waits until the condition holds. Returns the time that it took, or `None` after the deadline.
pub fn within(deadline: Duration, mut condition: impl FnMut() -> bool) -> Option<Duration> {
    let start = Instant::now();
    loop {
        if condition() {
            return Some(start.elapsed());
        }
        let left = deadline.checked_sub(start.elapsed())?;
        thread::sleep((start.elapsed() / 20).clamp(POLL_MIN, POLL_MAX).min(left));
    }
}

/// Waits until the condition holds, and returns the time that it took. `what` describes the condition.
///
/// # Panics
/// After the deadline.
#[track_caller]
pub fn wait_until(deadline: Duration, what: &str, condition: impl FnMut() -> bool) -> Duration {
    let Some(after) = within(deadline, condition) else {
        panic!("timed out after {deadline:?}, expected: {what}");
    };
    after
}

/// Checks that a condition holds for the whole time. `what` describes the condition.
///
/// # Panics
/// As soon as the condition does not hold.
#[track_caller]
pub fn holds_for(time: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    if let Some(after) = within(time, || !condition()) {
        panic!("no longer true after {after:?}: {what}");
    }
}
