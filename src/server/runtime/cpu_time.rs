//! A cheap clock for the CPU time of the current thread.
//!
//! The kernel's clock takes a system call, which can cost as much as a small message (1.7 µs in one
//! virtual machine, against 40 ns for the monotonic clock). So it is sampled, and readings in
//! between are extrapolated with the monotonic clock.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Maximum age of a sample. It bounds the error of a reading, however long the thread was paused.
const SAMPLE_AGE_MAX: Duration = Duration::from_micros(200);

thread_local! {
    static SAMPLE: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Returns the CPU time of the current thread. A reading may be up to [`SAMPLE_AGE_MAX`] too high,
/// so the next one may be lower.
pub(super) fn of_this_thread() -> Duration {
    let now = Instant::now();
    if let Some((at, cpu_time)) = SAMPLE.get()
        && now - at <= SAMPLE_AGE_MAX
    {
        return cpu_time + (now - at);
    }
    let cpu_time = from_kernel();
    SAMPLE.set(Some((now, cpu_time)));
    cpu_time
}

#[cfg(unix)]
fn from_kernel() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Other systems get the monotonic time, which includes pauses.
#[cfg(not(unix))]
fn from_kernel() -> Duration {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    START.elapsed()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn computing_counts_and_waiting_does_not() {
        const TIME: Duration = Duration::from_millis(50);
        let start = of_this_thread();
        std::thread::sleep(TIME);
        assert!(of_this_thread().saturating_sub(start) < TIME / 10);
        let until = from_kernel() + TIME;
        while from_kernel() < until {}
        let counted = of_this_thread().saturating_sub(start);
        assert!(counted.abs_diff(TIME) < TIME / 5, "{counted:?}");
    }
}
