//! How long a connection to an app or a peer may stay open.

use std::sync::{Arc, OnceLock};

use ringpost_cluster::ring::view::{PeerId, View};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::capacity::Slot;
use crate::cluster::Cluster;
use crate::holder::Hold;
use crate::rules::target::{is_gone, is_stopping};
use crate::tunnel::GRACE;

/// The right to use a connection. Only a key's holder revokes it because of the key. Any other node
/// does so only when it stops, or when the node that the connection leads to is down.
pub struct Lease {
    cluster: Arc<Cluster>,
    /// The node that the connection leads to, or `None` for this node's app.
    pub peer: Option<PeerId>,
    /// Set if the connection leads to this node's app, and has a key.
    pub hold: Option<Hold>,
    /// When a lease without a hold was first seen to be revoked.
    revoked_at: OnceLock<Instant>,
    /// Set for a stream.
    _slot: Option<Slot>,
    _in_progress: TaskTrackerToken,
}

impl Lease {
    pub fn new(
        cluster: &Arc<Cluster>,
        peer: Option<PeerId>,
        hold: Option<Hold>,
        slot: Option<Slot>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            peer,
            hold,
            revoked_at: OnceLock::new(),
            _slot: slot,
            _in_progress: cluster.in_progress.token(),
        }
    }

    /// Completes once the connection must be closed, which may be the case already. Returns the
    /// deadline for closing it gracefully.
    pub async fn revoked(&self) -> Instant {
        if let Some(hold) = &self.hold {
            return *hold.released_at.wait().await + GRACE;
        }
        if self.revoked_at.get().is_none() {
            let is_lost = |view: &View| self.peer.as_ref().is_some_and(|it| is_gone(view, it));
            let is_revoked = |view: &View| is_stopping(view) || is_lost(view);
            self.cluster.until(is_revoked).await;
        }
        *self.revoked_at.get_or_init(Instant::now) + GRACE
    }

    /// Completes once a response has run out of time. An event stream never finishes by itself, so
    /// it gets no grace period.
    pub async fn overdue(&self, is_event_stream: bool) {
        let deadline = self.revoked().await;
        if !is_event_stream {
            sleep_until(deadline).await;
        }
    }

    /// Explains a revocation to the operator.
    pub fn why_revoked(&self) -> &'static str {
        if is_stopping(&self.cluster.view()) {
            "this node is stopping, and the app did not respond in time"
        } else if self.hold.is_some() {
            "it released the key, and its app did not respond in time"
        } else {
            "it was declared down before it responded"
        }
    }

    /// Returns whether the lease is holding up a release beyond the grace period.
    pub fn delays_release(&self) -> bool {
        let released_at = self.hold.as_ref().and_then(|hold| hold.released_at.get());
        released_at.is_some_and(|at| at.elapsed() >= GRACE)
    }
}
