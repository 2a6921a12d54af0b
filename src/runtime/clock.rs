//! The time of a node: the system's, or that of a simulation.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::config::millis;

/// A source of time.
pub trait Clock: Debug + Send + Sync {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn unix_ms(&self) -> u64;

    /// Returns the wall-clock time in microseconds since the Unix epoch, as exactly as this clock has it.
    fn unix_us(&self) -> u64 {
        self.unix_ms().saturating_mul(1000)
    }
}

/// The clocks of the operating system.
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
}

/// A clock that knows when its node has started. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeClock {
    source: Arc<dyn Clock>,
    started: Instant,
}

impl NodeClock {
    const AT_START: Duration = Duration::from_secs(100 * 24 * 3600);

    /// Creates the clock of a node that starts now.
    pub fn start(source: Arc<dyn Clock>) -> Self {
        let started = source.now();
        Self { source, started }
    }

    pub fn now(&self) -> Instant {
        self.source.now()
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        self.source.unix_ms()
    }

    /// Returns the wall-clock time in microseconds since the Unix epoch.
    pub fn unix_us(&self) -> u64 {
        self.source.unix_us()
    }

    pub fn since(&self, then: Instant) -> Duration {
        self.now().saturating_duration_since(then)
    }

    /// Returns the time that the pure modules get: the time since the start of the node, plus 100
    /// days. The offset exceeds the age of any message, so subtracting an age never goes below zero.
    pub fn since_start(&self) -> Duration {
        Self::AT_START + self.since(self.started)
    }

    /// Returns the moment at which [`Self::since_start`] has this value.
    pub fn instant_at(&self, since_start: Duration) -> Instant {
        self.started + since_start.saturating_sub(Self::AT_START)
    }
}
