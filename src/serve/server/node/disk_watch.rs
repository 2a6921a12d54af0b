//! Announces the state of this node's disk to the other members.
//!
//! A failure is announced immediately, but a recovery only after a *probation* period. This
//! prevents flapping: a full disk recovers as soon as the node has handed off its replicas, and
//! would fill up again when they return.

use std::time::Duration;

use ringpost_cluster::membership::Input;
use ringpost_engine::router::Router;
use ringpost_map::advertised::{DiskState, Storage};
use ringpost_net::peer::Command;
use tokio::sync::mpsc;

/// Probation after the first failure. It doubles with each further failure, up to
/// [`PROBATION_MAX`], and resets once the disk has stayed healthy for [`PROBATION_MAX`] beyond its
/// probation.
const PROBATION_MIN: Duration = Duration::from_secs(10);
const PROBATION_MAX: Duration = Duration::from_secs(600);

/// Tracks which disk state to announce. All times are readings of the node's monotonic clock.
#[derive(Debug)]
struct Probation {
    announced: DiskState,
    /// When the disk was last seen failing.
    failed_at: Duration,
    /// Length of the current probation, measured from `failed_at`. Zero until the first failure.
    length: Duration,
}

impl Probation {
    const fn new() -> Self {
        Self {
            announced: DiskState::Working,
            failed_at: Duration::ZERO,
            length: Duration::ZERO,
        }
    }

    /// Records the observed `state`, and returns the state to announce. Probation is skipped if
    /// `is_needed` is set, meaning that the cluster rejects messages without this node.
    fn update(&mut self, now: Duration, state: DiskState, is_needed: bool) -> DiskState {
        let healthy_for = now.saturating_sub(self.failed_at);
        if state != DiskState::Working {
            if healthy_for >= self.length + PROBATION_MAX {
                self.length = Duration::ZERO;
            }
            if self.announced == DiskState::Working {
                self.length = (2 * self.length).clamp(PROBATION_MIN, PROBATION_MAX);
            }
            self.announced = state;
            self.failed_at = now;
        } else if is_needed || healthy_for >= self.length {
            self.announced = state;
        }
        self.announced
    }
}

/// Keeps the disk state in this node's gossiped identity up to date.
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

    /// Announces the disk state if it has changed. Does nothing if the node has no data directory.
    pub fn tick(&mut self, router: &Router) {
        let Self {
            probation,
            commands,
        } = self;
        let Some(mut state) = router.disk_state() else {
            return;
        };
        if state == DiskState::Working && router.topology().map_state.blockers.has_failed_log {
            state = DiskState::Failed;
        }
        let now = router.clock().since_start();
        let before = probation.announced;
        let state = probation.update(now, state, !router.cluster.others_can_store());
        match (before, state) {
            (DiskState::Working, DiskState::Rejecting) => {
                tracing::warn!(node = %router.me(), probation = ?probation.length,
                    "disk failed: handing off this node's partitions until it recovers");
            }
            (DiskState::Rejecting, DiskState::Working) => {
                tracing::info!(node = %router.me(),
                    "disk recovered: this node accepts partitions again");
            }
            _ => {}
        }
        let gossiped = router.topology().view.me().map(Storage::of);
        if let Some(mut storage) = gossiped
            && storage.disk.replace(state).is_some_and(|old| old != state)
        {
            // If the queue is full, the next tick retries.
            let _ = commands.try_send(Command::Input(Input::Advertise(storage.into())));
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_map::advertised::DiskState::{Rejecting, Working};

    use super::*;
    use ringpost_engine::router::TICK;

    /// Simulates a brief disk failure at second `at`, and returns the number of seconds until the
    /// recovery is announced.
    fn wait_after_failure(probation: &mut Probation, at: u64) -> u64 {
        let mut update = |time, state| probation.update(Duration::from_secs(time), state, false);
        assert_eq!(update(at, Rejecting), Rejecting);
        let wait = (1..9999).find(|wait| update(at + wait, Working) == Working);
        wait.unwrap()
    }

    #[test]
    fn probation_doubles_after_each_failure_and_eventually_resets() {
        let mut probation = Probation::new();
        let mut now = 0;
        for wait in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(wait_after_failure(&mut probation, now), wait);
            now += wait + 1;
        }
        assert_eq!(wait_after_failure(&mut probation, now + 600), 10);
    }

    #[test]
    fn probation_is_skipped_if_the_cluster_needs_the_disk() {
        let mut probation = Probation::new();
        assert_eq!(probation.update(Duration::ZERO, Rejecting, true), Rejecting);
        assert_eq!(probation.update(TICK, Working, true), Working);
    }
}
