//! Readiness, as reported by `/readyz`: whether load balancers should send clients to this node.

use std::sync::Arc;

use ringpost_map::advertised::DiskState;
use ringpost_net::peer::Seeds;

use super::liveness::Liveness;
use crate::router::Router;

/// The reason a node is not ready for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotReady {
    /// The node failed its liveness check, for the given reason.
    Unhealthy(&'static str),
    Draining,
    WrongClock,
    NotJoined,
    DiskFailed,
    NoQuorum,
    TooFewReplicas,
    TooFewMembers,
    MissingSeeds,
    ForcedOut,
    TakingOver,
}

impl NotReady {
    /// Returns the message that `/readyz` reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unhealthy(reason) => reason,
            Self::Draining => "draining",
            Self::WrongClock => {
                "this node's clock and the other nodes' clocks differ by more than a day"
            }
            Self::NotJoined => "no other node has responded yet",
            Self::DiskFailed => "the data directory cannot be written",
            Self::NoQuorum => "no quorum of the voters is reachable",
            Self::TooFewReplicas => "fewer members are alive than --min-replicas",
            Self::TooFewMembers => "fewer members are alive than --min-members",
            Self::MissingSeeds => "the first bootstrap is waiting for seeds",
            Self::ForcedOut => "this data directory was forced out of the cluster",
            Self::TakingOver => "streams are being taken over",
        }
    }
}

/// Derives the node's readiness from the state of the watchdog, gossip and the router.
#[derive(Debug)]
pub struct Readiness {
    router: Arc<Router>,
    liveness: Arc<Liveness>,
    pub seeds: Arc<Seeds>,
}

impl Readiness {
    /// Creates the initial state, which is healthy and has no failed seeds.
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            seeds: Seeds::new(router.me().clone(), &router.config.node.seeds),
            router,
            liveness: Arc::default(),
        }
    }

    /// Returns the liveness state that the watchdog updates.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// Returns the reason the node is not ready for clients, or `None` if it is ready.
    ///
    /// Once a node has taken over its partitions, it stays ready until it drains or cannot accept
    /// any messages. Problems on a few other nodes are no reason to route clients away from this
    /// one.
    pub fn why_not_ready(&self) -> Option<&'static str> {
        self.not_ready().map(NotReady::as_str)
    }

    /// Like [`Self::why_not_ready`], but returns the reason as an enum.
    pub fn not_ready(&self) -> Option<NotReady> {
        let router = &self.router;
        let blockers = &router.topology().map_state.blockers;
        if let Some(reason) = self.liveness.why_not_healthy() {
            Some(NotReady::Unhealthy(reason))
        } else if router.cluster.is_draining() {
            Some(NotReady::Draining)
        } else if router.cluster.peer_filter().is_forced_out() {
            Some(NotReady::ForcedOut)
        } else if self.has_wrong_clock() {
            Some(NotReady::WrongClock)
        } else if !router.cluster.has_joined() {
            Some(NotReady::NotJoined)
        } else if (router.disk_state() == Some(DiskState::Rejecting)
            && !router.cluster.others_can_store())
            || (blockers.has_failed_log && router.cluster.is_cut_off())
        {
            Some(NotReady::DiskFailed)
        } else if blockers.missing_members > 0 {
            Some(NotReady::TooFewMembers)
        } else if blockers.awaits_bootstrap() && router.disk_state().is_some() {
            Some(NotReady::MissingSeeds)
        } else if router.cluster.is_cut_off() {
            Some(NotReady::NoQuorum)
        } else if !router.cluster.has_min_replicas() {
            Some(NotReady::TooFewReplicas)
        } else if router.cluster.has_taken_over() {
            None
        } else {
            Some(NotReady::TakingOver)
        }
    }

    /// Returns `true` if this node is the only live member even though its seeds list other nodes.
    pub fn is_alone_despite_seeds(&self) -> bool {
        self.router.topology().links().next().is_none() && !self.seeds.failures().is_empty()
    }

    /// Returns `true` if this node's clock is probably the wrong one.
    ///
    /// That is the case if peers reject it because of clock skew, and either it has not joined a
    /// cluster yet or those peers outnumber the nodes in its own cluster.
    pub fn has_wrong_clock(&self) -> bool {
        let failures = self.seeds.failures();
        let rejections: usize = failures.iter().map(|it| it.clock_mismatches).sum();
        let nodes = self.router.topology().links().count() + 1;
        rejections > 0 && (!self.router.cluster.has_joined() || rejections > nodes)
    }
}
