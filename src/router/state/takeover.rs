//! The way of a starting node into its cluster: it joins, may take over partitions, and has taken them over.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::util::lock::locked;

/// Nodes that start together meet one after the other. If the first two took over all partitions at once, a third of them
/// would soon move again, together with their clients.
const FORMING: Duration = Duration::from_millis(250);
/// Longest time for which a node waits for the members that its data directory names.
const ABSENT_WAIT: Duration = Duration::from_secs(10);

/// How far this node has come. Times are those of `NodeClock::since_start`.
#[derive(Debug, Default)]
pub struct Takeover {
    has_joined: AtomicBool,
    /// The node takes over no partitions yet. In a new cluster it waits until `forming_until`. With a data directory it
    /// waits for enough members, because others may have newer copies than its disk.
    is_deferred: AtomicBool,
    /// When this node has probably met all other nodes that started with it; `None` before it has met any.
    forming_until: Mutex<Option<Duration>>,
    /// Until when this node waits for absent members; `None` without a data directory.
    absent_until: Mutex<Option<Duration>>,
    is_complete: AtomicBool,
}

impl Takeover {
    /// Records that the node is in a cluster. Returns whether that is new.
    pub fn join(&self) -> bool {
        !self.has_joined.swap(true, Ordering::AcqRel)
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Acquire)
    }

    /// Takes over nothing until [`Self::resume`].
    fn defer(&self) {
        self.is_deferred.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::defer`], for a node that has just met others, and may soon meet more.
    pub fn defer_while_forming(&self, now: Duration) {
        *locked(&self.forming_until) = Some(now + FORMING);
        self.defer();
    }

    /// Like [`Self::defer`], for a node that has just read its data directory.
    pub fn defer_for_absent(&self, now: Duration) {
        *locked(&self.absent_until) = Some(now + ABSENT_WAIT);
        self.defer();
    }

    /// Returns whether it is too early to give up members that are absent.
    pub fn waits_for_absent(&self, now: Duration) -> bool {
        locked(&self.absent_until).is_some_and(|until| now < until)
    }

    /// Returns whether the node has probably met all nodes that started with it.
    pub fn is_formed(&self, now: Duration) -> bool {
        locked(&self.forming_until).is_none_or(|until| now >= until)
    }

    /// Returns whether the node waits for [`Self::resume`].
    pub fn is_deferred(&self) -> bool {
        self.is_deferred.load(Ordering::Relaxed)
    }

    /// Ends the wait. Returns whether the node has waited.
    pub fn resume(&self) -> bool {
        self.is_deferred.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the node may take over partitions.
    pub fn is_allowed(&self) -> bool {
        self.has_joined() && !self.is_deferred()
    }

    /// Records a moment with enough members and no under-replicated stream.
    pub fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::complete`] was ever called.
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }
}
