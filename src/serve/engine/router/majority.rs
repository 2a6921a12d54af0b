//! Tracks whether this node has a quorum, meaning that it can reach a majority of the voters.
//!
//! All times are measured by `NodeClock::since_start`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::util::lock::locked;

/// Time without a quorum after which a node counts as cut off. Shorter gaps are normal when the
/// voters change or the node resumes from a pause.
const CUT_OFF_AFTER: Duration = Duration::from_secs(3);
/// Like [`CUT_OFF_AFTER`], for a node that has just started.
const STARTUP_CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// This node's lease, and its quorum status as sampled by the tick.
#[derive(Debug)]
pub struct Majority {
    lease_until_ms: AtomicU64,
    /// The time at which the node counts as cut off, or `None` while it has a quorum.
    cut_off_at: Mutex<Option<Duration>>,
    is_cut_off: AtomicBool,
    was_ever_reached: AtomicBool,
}

impl Majority {
    /// Creates the state of a node that has just started and holds no lease.
    pub fn new(now: Duration) -> Self {
        Self {
            lease_until_ms: AtomicU64::new(0),
            cut_off_at: Mutex::new(Some(now + STARTUP_CUT_OFF_AFTER)),
            is_cut_off: AtomicBool::new(false),
            was_ever_reached: AtomicBool::new(false),
        }
    }

    /// Sets the lease's expiry.
    pub fn set_lease(&self, until: Duration) {
        self.lease_until_ms.store(millis(until), Ordering::Relaxed);
    }

    /// Returns whether the lease is still valid. Every request checks this, so a node that was
    /// paused never relies on an expired lease.
    pub fn has_lease(&self, now: Duration) -> bool {
        millis(now) < self.lease_until_ms.load(Ordering::Relaxed)
    }

    /// Records whether the node currently has a quorum. Returns `true` if that changed.
    pub fn observe(&self, now: Duration, has_quorum: bool) -> bool {
        let mut cut_off_at = locked(&self.cut_off_at);
        let was_reached = cut_off_at.is_none();
        *cut_off_at = (!has_quorum).then(|| cut_off_at.unwrap_or(now + CUT_OFF_AFTER));
        self.is_cut_off
            .store(cut_off_at.is_some_and(|at| now >= at), Ordering::Relaxed);
        self.was_ever_reached
            .fetch_or(has_quorum, Ordering::Relaxed);
        was_reached != has_quorum
    }

    /// Returns whether the node has ever had a quorum.
    pub fn was_ever_reached(&self) -> bool {
        self.was_ever_reached.load(Ordering::Relaxed)
    }

    /// Returns whether the node has been without a quorum for at least [`CUT_OFF_AFTER`].
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node's clock does not start at zero.
    const START: Duration = Duration::from_secs(1000);
    const MOMENT: Duration = Duration::from_millis(1);

    #[test]
    fn lease_expires_on_time() {
        let majority = Majority::new(START);
        assert!(!majority.has_lease(START));
        majority.set_lease(START + MOMENT);
        assert!(majority.has_lease(START) && !majority.has_lease(START + MOMENT));
    }

    #[test]
    fn starting_node_waits_longer_before_it_is_cut_off() {
        let majority = Majority::new(START);
        for (time, is_cut_off) in [
            (Duration::ZERO, false),
            (CUT_OFF_AFTER, false),
            (STARTUP_CUT_OFF_AFTER, true),
        ] {
            assert!(!majority.observe(START + time, false));
            assert_eq!(majority.is_cut_off(), is_cut_off, "{time:?}");
        }
    }

    #[test]
    fn only_sustained_quorum_loss_cuts_a_node_off() {
        let majority = Majority::new(START);
        let mut now = START;
        for (later, has_quorum, has_changed, is_cut_off) in [
            (MOMENT, true, true, false),
            (MOMENT, true, false, false),
            (MOMENT, false, true, false),
            (CUT_OFF_AFTER / 2, false, false, false),
            (MOMENT, true, true, false),
            (MOMENT, false, true, false),
            (CUT_OFF_AFTER / 2, false, false, false),
            (CUT_OFF_AFTER / 2, false, false, true),
            (MOMENT, true, true, false),
        ] {
            now += later;
            assert_eq!(majority.observe(now, has_quorum), has_changed, "{now:?}");
            assert_eq!(majority.is_cut_off(), is_cut_off, "{now:?}");
        }
    }
}
