//! Turns the results of the app's health checks into the state that the node announces.

use std::time::Duration;

use crate::rules::member::AppState;

/// How long checks must fail before the node leaves the ring, and how long the app must refuse
/// connections before the node releases its keys. They stay put through a quick restart of the app.
pub const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// How long checks must pass before the node returns. An app that keeps crashing must get no
/// new keys.
const RETURN_AFTER: Duration = Duration::from_secs(10);

/// Times are measured from an arbitrary common origin.
#[derive(Debug, Default)]
pub enum Health {
    /// No check has passed yet.
    #[default]
    Starting,
    Passing,
    Failing {
        since: Duration,
    },
    Down,
    Recovering {
        since: Duration,
    },
}

impl Health {
    /// Records a check that ran from `started` until `now`, and returns the resulting state.
    pub fn record(&mut self, has_passed: bool, started: Duration, now: Duration) -> AppState {
        *self = match (&*self, has_passed) {
            (Self::Starting, false) => Self::Starting,
            (Self::Passing, false) if now < started + LEAVE_AFTER => {
                Self::Failing { since: started }
            }
            (&Self::Failing { since }, false) if now < since + LEAVE_AFTER => {
                Self::Failing { since }
            }
            (_, false) => Self::Down,
            (Self::Down, true) => Self::Recovering { since: now },
            (&Self::Recovering { since }, true) if now < since + RETURN_AFTER => {
                Self::Recovering { since }
            }
            (_, true) => Self::Passing,
        };
        match self {
            Self::Passing => AppState::Passing,
            Self::Failing { .. } => AppState::Failing,
            Self::Starting => AppState::Starting,
            Self::Down | Self::Recovering { .. } => AppState::Down,
        }
    }
}

/// Tells a sidecar's app that is gone from one that is merely unhealthy. A slow app still has its
/// rooms in memory, so only one that refuses connections has nothing to lose.
#[derive(Debug, Default)]
pub struct Refusals {
    since: Option<Duration>,
}

impl Refusals {
    /// Records whether a check's connection was refused. Returns whether the app is gone.
    pub fn record(&mut self, was_refused: bool, now: Duration) -> bool {
        self.since = was_refused.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now >= since + LEAVE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one check per second, which passes for a `+`. Returns each state's initial.
    fn states(checks: &str) -> String {
        let mut health = Health::default();
        let record = |(second, check)| {
            let now = Duration::from_secs(second);
            match health.record(check == '+', now, now) {
                AppState::Passing => 'P',
                AppState::Failing => 'F',
                AppState::Down => 'D',
                AppState::Starting | AppState::Absent => 'S',
            }
        };
        (0..).zip(checks.chars()).map(record).collect()
    }

    #[test]
    fn an_app_is_gone_after_five_seconds_of_refusals_in_a_row() {
        let mut refusals = Refusals::default();
        let is_gone = |second: &u64| refusals.record(*second != 5, Duration::from_secs(*second));
        assert_eq!((0..20).find(is_gone), Some(11));
    }

    #[test]
    fn one_pass_is_enough_at_startup() {
        assert_eq!(states("-------+"), "SSSSSSSP");
    }

    #[test]
    fn a_node_leaves_after_five_seconds_of_failures_in_a_row() {
        assert_eq!(states("+-----+------"), "PFFFFFPFFFFFD");
    }

    #[test]
    fn a_node_returns_after_ten_seconds_of_passes_in_a_row() {
        let states = states("+------+++-+++++++++++");
        assert_eq!(states, "PFFFFFDDDDDDDDDDDDDDDP");
    }
}
