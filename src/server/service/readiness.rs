//! Whether load balancers should send clients to a node: the answer of `/readyz`.

use std::sync::{Arc, Mutex, MutexGuard};

use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::seeds::FailedSeeds;
use ringpost_cluster::ring::view::DiskState;

use super::liveness::Liveness;
use crate::router::Router;

/// Why a node is not ready for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotReady {
    /// With the verdict of the watchdog.
    Unhealthy(&'static str),
    Draining,
    WrongClock,
    NotJoined,
    DiskFails,
    NoMajority,
    TooFewCopies,
    TooFewMembers,
    MissingSeeds,
    ForcedOut,
    TakesOver,
}

impl NotReady {
    /// Returns the reason as `/readyz` gives it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unhealthy(why) => why,
            Self::Draining => "draining",
            Self::WrongClock => {
                "the clocks of this node and of the other nodes differ by more than a day"
            }
            Self::NotJoined => "no other node has answered yet",
            Self::DiskFails => "the data directory cannot be written",
            Self::NoMajority => "no majority of the voters is in reach",
            Self::TooFewCopies => "fewer members are alive than --min-copies",
            Self::TooFewMembers => "fewer members are alive than --min-members",
            Self::MissingSeeds => "the first bootstrap is waiting for seeds",
            Self::ForcedOut => "this data directory was forced out of the cluster",
            Self::TakesOver => "streams are being taken over",
        }
    }
}

/// Judges a node by what the watchdog, gossip and the router know.
#[derive(Debug)]
pub(crate) struct Readiness {
    router: Arc<Router>,
    liveness: Arc<Liveness>,
    failed_seeds: Mutex<FailedSeeds>,
}

impl Readiness {
    /// Begins with a healthy node and no failed seed.
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            liveness: Arc::default(),
            failed_seeds: Mutex::default(),
        }
    }

    /// Returns the verdict of the watchdog.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// Locks the seeds that do not answer. Gossip records them, and probes wait for this lock.
    pub fn failed_seeds(&self) -> MutexGuard<'_, FailedSeeds> {
        locked(&self.failed_seeds)
    }

    /// Returns the reason why the node is not ready for clients, or `None` if it is. Once the node has taken over its
    /// partitions, it stays ready until it drains or can accept no message: trouble on some other nodes is no reason
    /// to avoid this one.
    pub fn why_not_ready(&self) -> Option<&'static str> {
        self.not_ready().map(NotReady::as_str)
    }

    /// Like [`Self::why_not_ready`], for a caller that tells the reasons apart.
    pub(super) fn not_ready(&self) -> Option<NotReady> {
        let router = &self.router;
        let obstacles = &router.topology().standing.obstacles;
        if let Some(why) = self.liveness.why_not_healthy() {
            Some(NotReady::Unhealthy(why))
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
            || (obstacles.has_failed_log && router.cluster.is_cut_off())
        {
            Some(NotReady::DiskFails)
        } else if obstacles.missing_members > 0 {
            Some(NotReady::TooFewMembers)
        } else if obstacles.awaits_bootstrap() && router.disk_state().is_some() {
            Some(NotReady::MissingSeeds)
        } else if router.cluster.is_cut_off() {
            Some(NotReady::NoMajority)
        } else if !router.cluster.has_min_copies() {
            Some(NotReady::TooFewCopies)
        } else if router.cluster.has_taken_over() {
            None
        } else {
            Some(NotReady::TakesOver)
        }
    }

    /// Returns whether this node is the only live member although its seeds name others.
    pub fn is_alone_in_spite_of_seeds(&self) -> bool {
        self.router.topology().links().next().is_none() && self.failed_seeds().list().len() > 0
    }

    /// Returns whether this node's clock is probably wrong. Other nodes must refuse it for its clock, and either it
    /// has not joined a cluster yet, or more nodes refuse it than are in its cluster.
    pub fn has_wrong_clock(&self) -> bool {
        let rejections: usize = self
            .failed_seeds()
            .list()
            .map(|(_, failure)| failure.clocks)
            .sum();
        let nodes = self.router.topology().links().count() + 1;
        rejections > 0 && (!self.router.cluster.has_joined() || rejections > nodes)
    }
}
