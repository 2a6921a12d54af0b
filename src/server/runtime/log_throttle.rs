//! Limits log lines that others could trigger at any rate.

use std::time::{Duration, Instant};

/// Minimum time between two lines of one kind.
const PAUSE: Duration = Duration::from_secs(10);

/// Tells when the next line of one kind may be logged.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    last: Option<Instant>,
    left_out: u64,
}

impl LogThrottle {
    /// Counts an event. If a line may be logged now, returns the number of events since the last line, with this one.
    pub fn allow(&mut self) -> Option<u64> {
        let now = Instant::now();
        self.left_out += 1;
        let due = self.last.is_none_or(|last| now >= last + PAUSE);
        due.then(|| {
            self.last = Some(now);
            std::mem::take(&mut self.left_out)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_logged_at_once_and_the_next_ones_are_counted() {
        let mut throttle = LogThrottle::default();
        assert_eq!(throttle.allow(), Some(1));
        assert_eq!((throttle.allow(), throttle.allow()), (None, None));
        throttle.last = Instant::now().checked_sub(PAUSE);
        assert_eq!(throttle.allow(), Some(3));
    }
}
