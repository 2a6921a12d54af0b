//! A clock that the simulation sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ringpost_server::runtime::clock::Clock;

/// Start time of all simulated clusters, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_790_000_000_000;

/// The time of a world. All its clocks run together, and agree on the wall-clock time.
#[derive(Debug)]
pub struct VirtualClock {
    /// Microseconds since the start of the world.
    now_us: Arc<AtomicU64>,
    /// The monotonic time that this clock showed at `made_at_us`.
    origin: Instant,
    made_at_us: u64,
}

impl VirtualClock {
    pub fn new() -> Self {
        Self {
            now_us: Arc::default(),
            origin: Instant::now(),
            made_at_us: 0,
        }
    }

    /// Returns another clock of this world, whose monotonic time is `now` at present.
    pub fn showing(&self, now: Instant) -> Self {
        Self {
            now_us: Arc::clone(&self.now_us),
            origin: now,
            made_at_us: self.now_us(),
        }
    }

    /// Sets all clocks of this world.
    pub fn set(&self, now_us: u64) {
        self.now_us.store(now_us, Ordering::Relaxed);
    }

    fn now_us(&self) -> u64 {
        self.now_us.load(Ordering::Relaxed)
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Instant {
        self.origin + Duration::from_micros(self.now_us() - self.made_at_us)
    }

    fn unix_ms(&self) -> u64 {
        START_MS + self.now_us() / 1000
    }
}
