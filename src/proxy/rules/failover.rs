//! The times that follow from `--failover`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a process may be silent before the others remove it, or `None` for never.
///
/// The other times are fractions of it, and their documentation has the values for the default.
/// With `None`, those that safety does not rest on have these values too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover(pub Option<Duration>);

impl Default for Failover {
    fn default() -> Self {
        Self(Some(Self::DEFAULT))
    }
}

impl Failover {
    pub const DEFAULT: Duration = Duration::from_secs(15);
    pub const MIN: Duration = Duration::from_secs(3);
    pub const MAX: Duration = Duration::from_hours(1);

    fn thirtieths(self, count: u32) -> Duration {
        self.0.unwrap_or(Self::DEFAULT).clamp(Self::MIN, Self::MAX) / 30 * count
    }

    /// The time between heartbeats: 1 s. A longer failover does not slow down joining.
    pub fn beat(self) -> Duration {
        self.thirtieths(2).min(Duration::from_secs(1))
    }

    /// How long the answers to a heartbeat count: 2.5 s.
    pub fn round(self) -> Duration {
        self.thirtieths(5)
    }

    /// How long after its last answer a caller is still acknowledged: 5 s.
    pub fn acknowledgment(self) -> Duration {
        self.thirtieths(10)
    }

    /// How long an acknowledged heartbeat lets a process serve, and a link may be silent: 10 s.
    pub fn lease(self) -> Duration {
        self.thirtieths(20)
    }

    /// The time from the end of a lease to the app's SIGTERM: 1.5 s.
    pub fn terminate_after(self) -> Duration {
        self.thirtieths(3)
    }

    /// The time from the end of a lease to the app's SIGKILL: 3.5 s. What is left until the expiry
    /// allows for slow clocks and a slow kill.
    pub fn kill_after(self) -> Duration {
        self.thirtieths(7)
    }

    /// How long the others vouch for a process after they have acknowledged it: 15 s.
    pub fn expiry(self) -> Duration {
        self.thirtieths(30)
    }

    /// The same with `--stateless`: 2 s.
    pub fn stateless_expiry(self) -> Duration {
        self.thirtieths(4)
    }
}
