//! How long a connection to an app or a peer may stay open.

use std::sync::{Arc, OnceLock};

use tokio::time::{Instant, sleep_until};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::capacity::Slot;
use crate::cluster::Cluster;
use crate::holder::Hold;
use crate::rules::holds::Outcome;
use crate::rules::lifecycle::GRACE;
use crate::rules::member::ProcessId;
use crate::rules::view::{Member, View};
use crate::traffic::Keyless;

/// Where a connection leads.
pub enum Destination {
    Peer(Arc<Member>),
    /// To this node's app, with a key.
    Held(Hold),
    /// To this node's app, without one.
    Keyless {
        _counted: Keyless,
    },
    /// To this node's app, whose side of it is over.
    Closed,
}

/// The right to use a connection. Only a key's holder revokes it because of the key. Otherwise, a
/// node does so when it stops, or when the node at the connection's other end has fallen silent.
pub struct Lease {
    cluster: Arc<Cluster>,
    pub destination: Destination,
    /// The node that has forwarded the request to this one.
    pub entry: Option<ProcessId>,
    /// When the lease was first seen to be revoked, unless that was by a release.
    revoked_at: OnceLock<Instant>,
    /// Counts the connection once it has become a tunnel.
    pub slot: Option<Slot>,
    _in_progress: TaskTrackerToken,
}

impl Lease {
    pub fn new(cluster: &Arc<Cluster>, destination: Destination) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            destination,
            entry: None,
            revoked_at: OnceLock::new(),
            slot: None,
            _in_progress: cluster.traffic.all.token(),
        }
    }

    /// Returns the node that the connection leads to, or `None` for this node's app.
    pub fn peer(&self) -> Option<&Arc<Member>> {
        match &self.destination {
            Destination::Peer(peer) => Some(peer),
            _ => None,
        }
    }

    /// Records what the app has made of the request, as far as is known.
    pub fn record(&mut self, outcome: Outcome) {
        if let Destination::Held(hold) = &mut self.destination {
            hold.outcome = outcome;
        }
    }

    /// Records that a response has not been read to its end. A rejection remains one.
    pub fn abandon_response(&mut self) {
        if matches!(&self.destination, Destination::Held(it) if it.outcome == Outcome::Served) {
            self.record(Outcome::Abandoned);
        }
    }

    /// Completes once the connection must be closed, which may be the case already. Returns the
    /// deadline for closing it gracefully.
    pub async fn revoked(&self) -> Instant {
        let (hold, peer) = match &self.destination {
            Destination::Held(hold) => (Some(hold), None),
            _ => (None, self.peer().map(|peer| peer.process)),
        };
        let ended_at = hold.map_or(&self.cluster.traffic.closed_at, |it| &it.released_at);
        let is_cut = |view: &View| {
            peer.is_some_and(|it| view.is_unreachable(it))
                || self.entry.is_some_and(|it| view.is_silent(it))
        };
        tokio::select! {
            at = ended_at.wait() => if hold.is_some() {
                return *at + GRACE;
            },
            () = self.cluster.until(is_cut), if peer.is_some() || self.entry.is_some() => {}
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
        if self.cluster.traffic.closed_at.initialized() {
            "this node is stopping, and the app did not respond in time"
        } else if self.revoked_at.get().is_none() {
            "it released the key, and its app did not respond in time"
        } else if self.peer().is_some() {
            "it fell silent or left before it responded"
        } else {
            "the node that forwarded the request fell silent"
        }
    }

    /// Returns whether the lease is holding up a release or a stop beyond the grace period.
    pub fn delays_release(&self) -> bool {
        let revoked_at = match &self.destination {
            Destination::Held(hold) => hold.released_at.get(),
            Destination::Keyless { .. } => self.cluster.traffic.closed_at.get(),
            Destination::Peer(_) | Destination::Closed => None,
        };
        revoked_at.is_some_and(|at| at.elapsed() >= GRACE)
    }
}
