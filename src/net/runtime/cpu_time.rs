//! A low-overhead clock for the current thread's CPU time.
//!
//! Reading the kernel's CPU clock requires a system call, which can cost as much as handling a
//! small message (1.7 µs on one virtual machine, compared with 40 ns for the monotonic clock). This
//! module therefore samples the kernel's clock, and extrapolates between samples using the
//! monotonic clock.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Maximum age of a sample. This bounds the error of a reading, however long the thread was
/// descheduled.
const SAMPLE_AGE_MAX: Duration = Duration::from_micros(200);

thread_local! {
    static SAMPLE: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Returns the current thread's CPU time. A reading can be too high by up to [`SAMPLE_AGE_MAX`], so
/// consecutive readings are not guaranteed to increase.
pub(super) fn current_thread() -> Duration {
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

/// Falls back to monotonic time, which also counts time when the thread is not running.
#[cfg(not(unix))]
fn from_kernel() -> Duration {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    START.elapsed()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn counts_computation_but_not_sleep() {
        const TIME: Duration = Duration::from_millis(50);
        let start = current_thread();
        std::thread::sleep(TIME);
        assert!(current_thread().saturating_sub(start) < TIME / 10);
        let until = from_kernel() + TIME;
        while from_kernel() < until {}
        let counted = current_thread().saturating_sub(start);
        assert!(counted.abs_diff(TIME) < TIME / 5, "{counted:?}");
    }
}
