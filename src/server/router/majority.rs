//! Whether this node is on the side of the cluster that has a majority of the voters. Times are those of `NodeClock::since_start`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::util::lock::locked;

/// Time without a majority after which a node counts as cut off. Shorter ones occur when voters change, or the node wakes up.
const PATIENCE: Duration = Duration::from_secs(3);
/// The same for a node that has just started.
const FIRST_PATIENCE: Duration = Duration::from_secs(5);
/// A node that is cut off keeps its sessions for this time. If other nodes only restart or stand still, no node is better, and all
/// clients would connect anew for nothing.
const GRACE: Duration = Duration::from_secs(7);

/// The lease of this node, and what its ticks have seen of the majority.
#[derive(Debug)]
pub struct Majority {
    lease_until_ms: AtomicU64,
    /// The time from which the node counts as cut off. `None` while it has a majority.
    cut_off_at: Mutex<Option<Duration>>,
    is_cut_off: AtomicBool,
    has_had_one: AtomicBool,
}

impl Majority {
    /// Begins without a lease, at the start of the node.
    pub fn new(now: Duration) -> Self {
        Self {
            lease_until_ms: AtomicU64::new(0),
            cut_off_at: Mutex::new(Some(now + FIRST_PATIENCE)),
            is_cut_off: AtomicBool::new(false),
            has_had_one: AtomicBool::new(false),
        }
    }

    /// Sets the end of the lease.
    pub fn set_lease(&self, until: Duration) {
        self.lease_until_ms.store(millis(until), Ordering::Relaxed);
    }

    /// Returns whether the lease lasts. Each request asks anew, so a node that has stood still does not rely on an old one.
    pub fn has_lease(&self, now: Duration) -> bool {
        millis(now) < self.lease_until_ms.load(Ordering::Relaxed)
    }

    /// Records whether the node has a majority now. Returns true if that has changed.
    pub fn observe(&self, now: Duration, has_majority: bool) -> bool {
        let mut cut_off_at = locked(&self.cut_off_at);
        let had_one_before = cut_off_at.is_none();
        *cut_off_at = (!has_majority).then(|| cut_off_at.unwrap_or(now + PATIENCE));
        self.is_cut_off
            .store(cut_off_at.is_some_and(|at| now >= at), Ordering::Relaxed);
        self.has_had_one.fetch_or(has_majority, Ordering::Relaxed);
        had_one_before != has_majority
    }

    /// Returns whether the node has had a majority at any time.
    pub fn has_had_one(&self) -> bool {
        self.has_had_one.load(Ordering::Relaxed)
    }

    /// Returns whether the node has been cut off for so long that its clients should try other nodes.
    pub fn is_lost(&self, now: Duration) -> bool {
        locked(&self.cut_off_at).is_some_and(|at| now >= at + GRACE)
    }

    /// Returns whether the node has been without a majority for a while.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clock of a node does not begin at zero.
    const START: Duration = Duration::from_secs(1000);
    const MOMENT: Duration = Duration::from_millis(1);

    #[test]
    fn a_lease_ends_at_its_time() {
        let majority = Majority::new(START);
        assert!(!majority.has_lease(START));
        majority.set_lease(START + MOMENT);
        assert!(majority.has_lease(START) && !majority.has_lease(START + MOMENT));
    }

    #[test]
    fn a_node_that_has_never_had_a_majority_is_cut_off_after_a_longer_time() {
        let majority = Majority::new(START);
        for (time, is_cut_off) in [
            (Duration::ZERO, false),
            (PATIENCE, false),
            (FIRST_PATIENCE, true),
        ] {
            assert!(!majority.observe(START + time, false));
            assert_eq!(majority.is_cut_off(), is_cut_off, "{time:?}");
        }
    }

    #[test]
    fn a_node_is_cut_off_only_after_a_while_without_a_break() {
        let majority = Majority::new(START);
        let mut now = START;
        for (later, has_majority, has_changed, is_cut_off) in [
            (MOMENT, true, true, false),
            (MOMENT, true, false, false),
            (MOMENT, false, true, false),
            (PATIENCE / 2, false, false, false),
            (MOMENT, true, true, false),
            (MOMENT, false, true, false),
            (PATIENCE / 2, false, false, false),
            (PATIENCE / 2, false, false, true),
            (MOMENT, true, true, false),
        ] {
            now += later;
            assert_eq!(majority.observe(now, has_majority), has_changed, "{now:?}");
            assert_eq!(majority.is_cut_off(), is_cut_off, "{now:?}");
        }
    }
}
