//! Rate limiting for log lines that a remote party can trigger at will.

use std::time::{Duration, Instant};

/// Minimum interval between two lines from the same throttle.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits one kind of log line to once per [`INTERVAL`].
#[derive(Debug, Default)]
pub struct LogThrottle {
    logged_at: Option<Instant>,
    unlogged: u64,
}

impl LogThrottle {
    /// Records an event. If it should be logged, returns the number of events since the previous
    /// log line, including this one.
    pub fn allow(&mut self) -> Option<u64> {
        let now = Instant::now();
        self.unlogged += 1;
        if self
            .logged_at
            .is_some_and(|logged_at| now < logged_at + INTERVAL)
        {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_the_first_event_and_counts_suppressed_ones() {
        let mut throttle = LogThrottle::default();
        assert_eq!(throttle.allow(), Some(1));
        assert_eq!((throttle.allow(), throttle.allow()), (None, None));
        throttle.logged_at = Instant::now().checked_sub(INTERVAL);
        assert_eq!(throttle.allow(), Some(3));
    }
}
