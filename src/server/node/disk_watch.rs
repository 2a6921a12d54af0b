//! Tells the other members whether this node's disk works.
//!
//! A failure is announced at once. A recovery is announced only after a *probation*, because a full disk
//! works again as soon as the node has given its copies away, and would fail again when they come back.

use std::time::Duration;

use ringpost_cluster::membership::Input;
use ringpost_cluster::ring::view::DiskState;
use tokio::sync::mpsc;

use crate::peer::Command;
use crate::router::Router;

/// The probation after the first failure. It doubles with each further failure, up to the
/// maximum. It is reset when the disk has worked for the maximum time beyond its probation.
const PROBATION_MIN: Duration = Duration::from_secs(10);
const PROBATION_MAX: Duration = Duration::from_secs(600);

/// Decides which state of the disk is announced. Times are those since the start of the node.
#[derive(Debug)]
struct Probation {
    announced: DiskState,
    /// Last time at which the disk did not work.
    failed_at: Duration,
    /// The length of the probation, counted from `failed_at`. Zero before the first failure.
    time: Duration,
}

impl Probation {
    const fn new() -> Self {
        Self {
            announced: DiskState::Working,
            failed_at: Duration::ZERO,
            time: Duration::ZERO,
        }
    }

    /// Returns the state to announce. `is_needed` is true if the cluster refuses
    /// messages without this node; the probation is then skipped.
    fn update(&mut self, now: Duration, state: DiskState, is_needed: bool) -> DiskState {
        let worked = now.saturating_sub(self.failed_at);
        if state != DiskState::Working {
            if worked >= self.time + PROBATION_MAX {
                self.time = Duration::ZERO;
            }
            if self.announced == DiskState::Working {
                self.time = (2 * self.time).clamp(PROBATION_MIN, PROBATION_MAX);
            }
            (self.announced, self.failed_at) = (state, now);
        } else if is_needed || worked >= self.time {
            self.announced = state;
        }
        self.announced
    }
}

/// Keeps the state of the disk in this node's identity up to date.
#[derive(Debug)]
pub(super) struct DiskWatch {
    probation: Probation,
    commands: mpsc::Sender<Command>,
}

impl DiskWatch {
    pub fn new(commands: mpsc::Sender<Command>) -> Self {
        Self {
            probation: Probation::new(),
            commands,
        }
    }

    /// Announces the state if it has changed. Does nothing if the node has no data directory.
    pub fn tick(&mut self, router: &Router) {
        let Self {
            probation,
            commands,
        } = self;
        let Some(mut state) = router.disk_state() else {
            return;
        };
        if state == DiskState::Working && router.topology().standing.obstacles.has_failed_log {
            state = DiskState::Failed;
        }
        let (now, before) = (router.clock().since_start(), probation.announced);
        let state = probation.update(now, state, !router.cluster.others_can_store());
        match (before, state) {
            (DiskState::Working, DiskState::Rejecting) => {
                tracing::warn!(node = %router.me(), probation = ?probation.time,
                    "this node leaves its partitions to others until its disk works again");
            }
            (DiskState::Rejecting, DiskState::Working) => {
                tracing::info!(node = %router.me(), "the disk works again: this node takes its share of the partitions");
            }
            _ => {}
        }
        let known = router.topology().view.me().and_then(|me| me.disk);
        if known.is_some_and(|disk| disk.state != state) {
            // If the queue is full, the next tick tries again.
            let _ = commands.try_send(Command::Input(Input::Disk(state)));
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_cluster::ring::view::DiskState::{Rejecting, Working};

    use super::*;
    use crate::router::TICK;

    /// Lets the disk fail for a moment at `at` seconds. Returns the seconds until it is announced to work.
    fn wait_after_failure(probation: &mut Probation, at: u64) -> u64 {
        let mut update = |time, state| probation.update(Duration::from_secs(time), state, false);
        assert_eq!(update(at, Rejecting), Rejecting);
        let wait = (1..9999).find(|wait| update(at + wait, Working) == Working);
        wait.unwrap()
    }

    #[test]
    fn a_disk_that_keeps_failing_waits_longer_each_time_until_it_has_worked_for_long() {
        let (mut probation, mut now) = (Probation::new(), 0);
        for wait in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(wait_after_failure(&mut probation, now), wait);
            now += wait + 1;
        }
        assert_eq!(wait_after_failure(&mut probation, now + 600), 10);
    }

    #[test]
    fn a_disk_without_which_messages_are_rejected_does_not_wait() {
        let mut probation = Probation::new();
        assert_eq!(probation.update(Duration::ZERO, Rejecting, true), Rejecting);
        assert_eq!(probation.update(TICK, Working, true), Working);
    }
}
