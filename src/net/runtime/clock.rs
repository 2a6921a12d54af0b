//! Time sources. A node reads time through the [`Clock`] trait, so that simulations can substitute
//! their own.

use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ringpost_base::config::millis;

use super::cpu_time;

/// A source of time.
pub trait Clock: Debug + Send + Sync {
    /// Returns the current monotonic time.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn unix_ms(&self) -> u64;

    /// Returns the wall-clock time in microseconds since the Unix epoch. The default implementation
    /// has only millisecond precision.
    fn unix_us(&self) -> u64 {
        self.unix_ms().saturating_mul(1000)
    }

    /// Returns the calling thread's CPU time, measured from an arbitrary origin. The default
    /// implementation always returns zero, which keeps simulations deterministic.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// The operating system's clocks.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, millis)
    }

    fn unix_us(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, |elapsed| {
            u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
        })
    }

    fn thread_cpu_time(&self) -> Duration {
        cpu_time::current_thread()
    }
}
