//! Keeps routing consistent while there is no quorum.
//!
//! Raft only delivers the partition map while it has a leader. Without one, a node that has just
//! started or missed an election would pick different owners than its peers, and would report the
//! users registered there as offline. Such a node fetches the [`OwnerTable`] from the peer with the
//! newest one, and routes by it until its own map catches up.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_messaging::subsystem::Links as _;
use ringpost_protocol::link::{GetOwners, ReplyBody};
use ringpost_replication::OwnerTable;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use super::cluster::Cluster;

/// Shorter than the 4 s that a partition waits for its readers. Each fetch restarts that wait, so
/// it cannot expire while a connected peer is ahead.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The fetch in flight, if any. The tick polls it, because topology changes must not overlap.
#[derive(Debug, Default)]
pub(super) struct OwnerSync {
    pending: Mutex<Option<Receiver<(Outcome, ReplyBody)>>>,
}

/// The router's next action.
#[derive(Debug)]
pub(super) enum SyncStep {
    /// Request this peer's table, then call [`OwnerSync::wait_for`].
    Fetch(NodeId),
    /// Route by this table, or by this node's own map if `None`.
    RouteBy(Option<Arc<OwnerTable>>),
}

impl OwnerSync {
    /// Returns the next step, if one is due. Failed fetches are retried.
    pub fn poll(&self, cluster: &Cluster) -> Option<SyncStep> {
        let topology = cluster.topology();
        let current = topology.routing().owners;
        let mut pending = locked(&self.pending);
        if cluster.has_quorum() {
            *pending = None;
            // With a quorum, Raft delivers the map, and we drop a fetched table once the map
            // catches up. That never happens if the table came from a different map, so drop it
            // now.
            let is_foreign = current.map != topology.map_state.map.stamp.map;
            return is_foreign.then_some(SyncStep::RouteBy(None));
        }
        // Wait for the fetch in flight, if any, and adopt its table if it is newer than ours.
        let response = pending.as_mut().map(Receiver::try_recv);
        if matches!(response, Some(Err(TryRecvError::Empty))) {
            return None;
        }
        *pending = None;
        if let Some(Ok((_, body))) = response
            && let Some(table) = body.decode::<GetOwners>()
            && table.version > current
        {
            return Some(SyncStep::RouteBy(Some(table.into())));
        }
        // Otherwise, fetch from the connected peer that is furthest ahead.
        let mut peers = cluster.peers_ahead(&topology).into_iter();
        peers
            .find(|peer| topology.is_connected(peer))
            .map(SyncStep::Fetch)
    }

    /// Records a fetch that the router has started.
    pub fn wait_for(&self, response: Receiver<(Outcome, ReplyBody)>) {
        *locked(&self.pending) = Some(response);
    }
}
