//! The inputs and outputs of a single call into a partition's state machine.

use std::ops::Deref;

use ringpost_base::id::{NodeId, ZoneName};
use ringpost_cluster::ring::zones::spread;
use ringpost_common::error::Outcome;
use ringpost_map::advertised::Intent;
use ringpost_map::epoch::{Offset, Process};
use ringpost_map::{DirectoryId, Entry, EntryChange, Incarnation};

use crate::durability::Durability;
use crate::history::Position;
use crate::message::{Attempt, MessageOf};
use crate::state_machine::{Millis, StateMachine, TopicOf};
use crate::transfers::ChunkPriority;

/// Maximum timeout extension for a member that responds slowly because it or the network is busy.
const SLOW_MAX_MS: Millis = 6000;

/// How the state of this node's disk affects its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalDisk {
    /// The disk is healthy, or the node has none.
    #[default]
    Normal,
    /// The disk has failed, so this node acknowledges and commits nothing.
    Rejecting,
}

/// A member of the partition map, with its gossip status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncarnationStatus {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The last process that joined.
    pub process: Process,
    /// That process is up and has joined this map generation.
    pub is_live: bool,
    /// Always [`Intent::Stay`] if that process is down.
    pub intent: Intent,
    pub has_disk: bool,
    /// The member already held replicas when it joined.
    pub had_replicas: bool,
}

/// The members and one partition's preference list, at one instant.
#[derive(Debug, Clone, Copy)]
pub struct Members<'a> {
    /// The node's monotonic clock.
    pub now: Millis,
    /// Identifies the generation of this node's map.
    pub map: u64,
    /// This node's incarnation, once it has joined that generation.
    pub me: Option<Incarnation>,
    /// All members of the map, including this node.
    pub incarnations: &'a [IncarnationStatus],
    /// The [missing](ringpost_map::PartitionMap::missing) data directories, which may
    /// still return.
    pub missing: &'a [DirectoryId],
    /// This node holds a lease and can reach a quorum. Otherwise, it commits and confirms nothing.
    pub has_quorum: bool,
    pub disk: LocalDisk,
    /// An incarnation that is gone may still be running under its lease (rule 11).
    pub awaits_leases: bool,
    /// The live members in ring order for this partition. Draining members come last, and are
    /// omitted in the final phase of the drain. Empty if all members are draining.
    pub preference: &'a [Process],
    /// The zones of the members that have one. `preference` is already spread across them.
    pub zones: &'a [(Process, ZoneName)],
    /// The number of replicas that a partition should have, including the owner's.
    pub replicas: usize,
    /// The number of replicas that must store a write before it is reported as successful.
    pub min_replicas: usize,
    /// `--repair-after`, if set.
    pub repair_after_ms: Option<Millis>,
    /// Target size of a snapshot chunk.
    pub chunk_bytes: usize,
    /// Each peer's most recent response time.
    pub delays: &'a [(Process, Millis)],
}

impl<'a> Members<'a> {
    /// Returns the live members of the map other than this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &'a IncarnationStatus> + use<'a> {
        let me = self.me;
        self.incarnations
            .iter()
            .filter(move |member| member.is_live && Some(member.incarnation) != me)
    }

    fn live(&self, process: Process) -> Option<&'a IncarnationStatus> {
        self.incarnations
            .iter()
            .find(|member| member.process == process && member.is_live)
    }

    /// Returns whether `process` is up and has joined the map.
    pub(super) fn is_live(&self, process: Process) -> bool {
        self.live(process).is_some()
    }

    /// Like [`Self::is_live`], but for an incarnation's process.
    pub(super) fn is_incarnation_live(&self, incarnation: Incarnation) -> bool {
        self.incarnations
            .iter()
            .any(|member| member.incarnation == incarnation && member.is_live)
    }

    /// Returns the member with this incarnation, unless the incarnation is gone.
    pub(super) fn of_incarnation(&self, incarnation: Incarnation) -> Option<&'a IncarnationStatus> {
        self.incarnations
            .iter()
            .find(|member| member.incarnation == incarnation)
    }

    pub(super) fn intent_of(&self, incarnation: Incarnation) -> Intent {
        self.of_incarnation(incarnation)
            .map_or(Intent::Stay, |member| member.intent)
    }

    /// Returns whether this node is draining and is expected back.
    pub(super) fn is_restarting(&self) -> bool {
        self.me.is_some_and(|me| self.intent_of(me).is_restart())
    }

    /// Returns the members that could take over as the owner, in ring order: those that are up, in
    /// sync and not about to stop.
    pub(super) fn eligible_owners(
        &self,
        entry: &Entry,
    ) -> impl Iterator<Item = &'a IncarnationStatus> {
        let members = self.preference.iter().filter_map(|node| self.live(*node));
        members
            .filter(|member| member.intent == Intent::Stay && entry.is_in_sync(member.incarnation))
    }

    /// Returns the incarnation that should own the partition.
    pub(super) fn first(&self) -> Option<Incarnation> {
        Some(self.live(*self.preference.first()?)?.incarnation)
    }

    /// Returns whether there are desired replicas and all of them are in sync.
    pub(super) fn are_desired_in_sync(&self, entry: &Entry) -> bool {
        let is_in_sync = |node: &Process| {
            self.live(*node)
                .is_some_and(|member| entry.is_in_sync(member.incarnation))
        };
        !self.preference.is_empty() && self.desired().iter().all(is_in_sync)
    }

    /// Returns the nodes that should hold the partition.
    pub(super) fn desired(&self) -> &'a [Process] {
        &self.preference[..self.replicas.min(self.preference.len())]
    }

    /// Like [`Self::desired`], but replaces each unresponsive node with the next one in a zone that
    /// has the fewest replicas.
    pub(super) fn desired_without(&self, unresponsive: &[Process]) -> Vec<Process> {
        let is_responsive = |node: &Process| !unresponsive.contains(node);
        let mut order: Vec<Process> = self
            .preference
            .iter()
            .copied()
            .filter(is_responsive)
            .collect();
        let kept = self.desired().iter().copied().filter(is_responsive).count();
        if kept < self.desired().len() {
            let zone_of = |node: &Process| self.zones.iter().find(|(member, _)| member == node);
            spread(&mut order, kept, |node| zone_of(node).map(|(_, zone)| zone));
        }
        order.truncate(self.replicas);
        order
    }

    /// Returns whether a response outstanding since `since` has timed out. The timeout is `time`
    /// plus twice the node's last response time. A busy node must not be replaced early, because
    /// replacing and retrying it would add to its load.
    pub(super) fn is_unresponsive(&self, node: Process, since: Millis, time: Millis) -> bool {
        let delay = self.delays.iter().find(|(from, _)| *from == node);
        let delay = delay.map_or(0, |(_, delay)| 2 * delay);
        self.now > since + time + delay.min(SLOW_MAX_MS)
    }
}

/// The inputs and outputs of one call into a [`Partition`](crate::Partition).
#[derive(Debug)]
pub struct Step<'a, S: StateMachine, T> {
    members: Members<'a>,
    /// The actions to execute, in order.
    pub out: Vec<Output<S, T>>,
}

impl<'a, S: StateMachine, T> Step<'a, S, T> {
    pub fn new(members: Members<'a>) -> Self {
        let out = Vec::new();
        Self { members, out }
    }

    pub(super) fn send(&mut self, to: Process, message: MessageOf<S>) {
        self.out.push(Output::Send { to, message });
    }
}

impl<'a, S: StateMachine, T> Deref for Step<'a, S, T> {
    type Target = Members<'a>;

    fn deref(&self) -> &Members<'a> {
        &self.members
    }
}

/// An action for the partition's driver to execute. `T` identifies a caller that is waiting for an
/// outcome.
#[derive(Debug)]
pub enum Output<S: StateMachine, T> {
    /// Send a message to another node, after all earlier messages to that node.
    Send { to: Process, message: MessageOf<S> },
    /// Send an acknowledgment, after all earlier ones. All changes so far must first be as durable
    /// as [`Durability::required`] says, or synced if it `completes_backfill`, because the owner
    /// may then drop other replicas.
    Acknowledge {
        to: Process,
        message: MessageOf<S>,
        completes_backfill: bool,
    },
    /// Submit an entry change to the map. It may be lost.
    Propose(EntryChange),
    /// Call [`Partition::written`](crate::Partition::written) with this position and level once
    /// all changes so far have reached the level.
    AwaitDisk(Position, Durability),
    /// Call [`Partition::next_chunk`](crate::Partition::next_chunk) once
    /// [`Transfers`](crate::Transfers) has capacity for a chunk from this node.
    WantsChunk(Process, ChunkPriority),
    /// Report the outcomes of a caller's requests. The caller retries those with an unknown
    /// outcome, using the same IDs.
    Settled {
        to: T,
        /// The number of replicas that store all of the accepted requests.
        replicas: usize,
        outcomes: Vec<Outcome>,
        /// One per outcome, or empty unless the caller asked for positions. Only those of accepted
        /// requests are meaningful.
        positions: Vec<Position>,
    },
    /// Send [`Flushed`](crate::ReplicaMessage::Flushed) once all changes so far are synced:
    /// immediately on a diskless node, and never if the disk has failed. If `to` is `None`, pass it
    /// to [`Partition::receive`](crate::Partition::receive) as a message from this node.
    Flush {
        to: Option<Process>,
        attempt: Attempt,
        offset: Offset,
    },
    /// Wake the readers of this topic, because more of it has committed.
    Committed(TopicOf<S>),
    /// This node has opened the partition, and all of its readers must resubscribe.
    Serving,
    /// Report a replica that is being replaced because it stopped acknowledging.
    Unresponsive(Process),
}
