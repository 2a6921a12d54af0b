//! A clock controlled by the simulation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ringpost_net::runtime::clock::Clock;

/// The wall-clock time at which every run starts, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_790_000_000_000;

/// A simulated clock. All clocks in a world advance together and agree on the wall-clock time.
#[derive(Debug)]
pub struct VirtualClock {
    /// Microseconds since the start of the run, shared by all clocks in the world.
    now_us: Arc<AtomicU64>,
    /// This clock's monotonic reading at `created_at_us`.
    origin: Instant,
    created_at_us: u64,
}

impl VirtualClock {
    pub fn new() -> Self {
        Self {
            now_us: Arc::default(),
            origin: Instant::now(),
            created_at_us: 0,
        }
    }

    /// Returns another clock in the same world whose current monotonic reading is `now`.
    pub fn showing(&self, now: Instant) -> Self {
        Self {
            now_us: Arc::clone(&self.now_us),
            origin: now,
            created_at_us: self.now_us(),
        }
    }

    /// Sets the time on every clock in the world.
    pub fn set(&self, now_us: u64) {
        self.now_us.store(now_us, Ordering::Relaxed);
    }

    fn now_us(&self) -> u64 {
        self.now_us.load(Ordering::Relaxed)
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Instant {
        self.origin + Duration::from_micros(self.now_us() - self.created_at_us)
    }

    fn unix_ms(&self) -> u64 {
        START_MS + self.now_us() / 1000
    }
}
