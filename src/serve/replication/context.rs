//! The node's view of the cluster, which is passed to each [`PartitionSet`](crate::PartitionSet)
//! call.

use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_common::config::MinReplicas;
use ringpost_common::error::Outcome;
use ringpost_map::epoch::Process;
use ringpost_map::{Entry, PartitionMap};

use crate::placement::{Owners, Placement};
use crate::state_machine::Millis;
use crate::step::{IncarnationStatus, LocalDisk, Members};
use crate::transfers::CHUNK_BYTES;

/// The replication settings, which are the same for all of a node's partitions.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// `--min-replicas`. [`Context::min_replicas`] resolves it to a number.
    pub min_replicas: MinReplicas,
    /// `--repair-after`, if set.
    pub repair_after_ms: Option<Millis>,
}

/// The node state that partitions depend on, at one instant.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The node's monotonic clock.
    pub now: Duration,
    /// The gossip members and the ring.
    pub view: &'a View,
    pub map: &'a PartitionMap,
    /// The node holds a lease and can reach a quorum. Otherwise, it commits nothing.
    pub has_quorum: bool,
    /// The node has been without a quorum for longer than startup or a voter change takes.
    pub is_cut_off: bool,
    /// Derived from `view` and `map`.
    pub placement: &'a Placement,
    pub owners: &'a Owners,
    pub replication: &'a Config,
    pub disk: LocalDisk,
}

impl<'a> Context<'a> {
    /// Returns the number of replicas that a write currently requires.
    pub fn min_replicas(&self) -> usize {
        self.placement.min_replicas(self.replication.min_replicas)
    }

    /// Returns whether a partition is unavailable in a way that a failover cannot fix. Either this
    /// node is cut off, or no in-sync replica is up and a member or directory that may hold a
    /// replica is absent.
    pub fn is_waiting(&self, partition: PartitionId) -> bool {
        // Avoid scanning the members for every partition of a starting cluster.
        if self.placement.absent == 0 && self.placement.missing.is_empty() {
            return self.is_cut_off;
        }
        let entry = self.map.entries.of(partition);
        let incarnations = &self.placement.incarnations;
        let in_sync = || {
            incarnations
                .iter()
                .filter(|member| entry.is_in_sync(member.incarnation))
        };
        let is_dead = |member: &IncarnationStatus| {
            self.view
                .member(&member.node)
                .is_none_or(|seen| seen.state == MemberState::Down)
        };
        let is_awaited =
            |member: &IncarnationStatus| entry.mentions(&member.node) && is_dead(member);
        let mut missing = self.placement.missing.iter();
        let awaits_directory = missing.any(|missing| entry.refers_to(*missing));
        self.is_cut_off
            || (in_sync().all(is_dead) && (awaits_directory || incarnations.iter().any(is_awaited)))
    }

    /// Returns the latest known owner of a partition, and a map index that includes its election.
    pub(super) fn latest_owner(
        &self,
        partition: PartitionId,
        entry: &Entry,
    ) -> (Option<Process>, u64) {
        match &self.placement.newer_owners {
            Some(table) => (table.owner(partition), table.version.index),
            None => (entry.owner.map(|owner| owner.process), entry.elected),
        }
    }

    /// Returns a partition's [owner](Placement::owner), unless it is this node.
    pub fn remote_owner(&self, partition: PartitionId) -> Option<&'a Member> {
        let owner = self.placement.owner(self.view, self.owners, partition);
        owner.filter(|owner| owner.id != self.view.me)
    }

    /// Returns the error for a request to a partition that this node is not serving.
    pub fn rejection(&self, partition: PartitionId) -> Outcome {
        match self.remote_owner(partition) {
            Some(_) => Outcome::NotOwner,
            None if self.is_waiting(partition) => Outcome::Unreachable,
            None => Outcome::Busy,
        }
    }

    /// Checks whether an owner with `listed` replicas may accept a write.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Unreachable`] if too few nodes can store it at all, and [`Outcome::Busy`]
    /// if a retry may succeed soon.
    pub fn check_min_replicas(&self, listed: usize) -> Result<(), Outcome> {
        let rejects = self.disk == LocalDisk::Rejecting;
        if usize::from(!rejects) + self.placement.storing_peers < self.min_replicas() {
            Err(Outcome::Unreachable)
        } else if rejects || listed < self.min_replicas() {
            // Another member is about to become a replica, or the owner.
            Err(Outcome::Busy)
        } else {
            Ok(())
        }
    }

    /// Returns one partition's view of the members. `preference` comes from
    /// [`Placement::preference`].
    pub(crate) fn members(
        &self,
        preference: &'a [Process],
        delays: &'a [(Process, Millis)],
    ) -> Members<'a> {
        Members {
            now: millis(self.now),
            map: self.placement.map,
            me: self.placement.me,
            incarnations: &self.placement.incarnations,
            missing: &self.placement.missing,
            has_quorum: self.has_quorum,
            disk: self.disk,
            awaits_leases: self.placement.awaits_leases,
            preference,
            zones: &self.placement.zones,
            replicas: self.placement.replicas,
            min_replicas: self.min_replicas(),
            repair_after_ms: self.replication.repair_after_ms,
            chunk_bytes: CHUNK_BYTES,
            delays,
        }
    }
}
