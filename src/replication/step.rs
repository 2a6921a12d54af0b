//! The inputs and outputs of a single call into a partition's state machine.

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, StreamKey, ZoneName};
use ringpost_chat::{FeedFilter, Millis, Offset, Position, Process, Version};
use ringpost_cluster::map::{DirectoryId, Entry, EntryChange, Incarnation};
use ringpost_cluster::ring::view::Intent;
use ringpost_cluster::ring::zones::spread;

use super::message::{Attempt, ReplicaMessage};
use super::transfers::ChunkPriority;

/// Maximum additional time for members that answer slowly, because they or the network have a lot
/// to do.
const SLOW_MAX_MS: Millis = 6000;

/// What the state of this node's disk means for its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalDisk {
    /// The disk works, or the node has none, or the node goes on from memory.
    #[default]
    Normal,
    /// The disk has failed under `--sync always`, so this node acknowledges and commits nothing.
    Rejecting,
}

/// A member of the partition map, with what gossip says about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncarnationStatus {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The last process that has joined.
    pub process: Process,
    /// That process lives, and has joined this generation of the map.
    pub is_live: bool,
    /// [`Intent::Stay`] unless that process lives.
    pub intent: Intent,
    pub has_disk: bool,
    /// It had replicas of partitions when it joined.
    pub had_replicas: bool,
}

/// The members and the ring's order for one partition, at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Members<'a> {
    /// Time of the node's own clock.
    pub now: Millis,
    /// The node's wall clock, as the lowest version for new messages and keyed entries.
    pub clock: Version,
    /// The name of the generation of this node's map.
    pub map: u64,
    /// This node's incarnation, once it has joined that generation.
    pub me: Option<Incarnation>,
    /// All members of the map, this node included.
    pub incarnations: &'a [IncarnationStatus],
    /// The data directories that may return; see [`ringpost_cluster::map::PartitionMap::missing`].
    pub missing: &'a [DirectoryId],
    /// This node has a lease, and sees a majority of the voters. Otherwise it commits and confirms
    /// nothing.
    pub has_majority: bool,
    /// An incarnation that is gone may still run under its lease.
    pub awaits_leases: bool,
    /// Live members in the ring's order for this partition. Draining members come last, and are
    /// left out in the end. Empty if all members drain.
    pub preference: &'a [Process],
    /// The zones of the members that have one. `preference` is already spread over them.
    pub zones: &'a [(Process, ZoneName)],
    /// Number of replicas that a partition should have, the owner's included.
    pub replicas: usize,
    /// Number of replicas that a message needs before its sender gets a receipt.
    pub min_copies: usize,
    /// `--repair-after`, if it is given.
    pub repair_after_ms: Option<Millis>,
    /// Size of one chunk of a replica, in bytes. Only a chunk with a single message, or with
    /// [`ringpost_chat::SnapshotMeta`], is larger.
    pub chunk_bytes: usize,
    /// Time that each node has taken for its latest answer.
    pub delays: &'a [(Process, Millis)],
}

impl<'a> Members<'a> {
    /// Returns the live members of the map, without this node.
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

    /// Returns true if this process lives, and has joined the map.
    pub(super) fn is_live(&self, process: Process) -> bool {
        self.live(process).is_some()
    }

    /// Like [`Self::is_live`], for the process of an incarnation.
    pub(super) fn is_incarnation_live(&self, incarnation: Incarnation) -> bool {
        self.incarnations
            .iter()
            .any(|member| member.incarnation == incarnation && member.is_live)
    }

    /// Returns the member that has this incarnation, unless the incarnation is gone.
    pub(super) fn of_incarnation(&self, incarnation: Incarnation) -> Option<&'a IncarnationStatus> {
        self.incarnations
            .iter()
            .find(|member| member.incarnation == incarnation)
    }

    /// Returns what the node of an incarnation is about to do.
    pub(super) fn intent_of(&self, incarnation: Incarnation) -> Intent {
        self.of_incarnation(incarnation)
            .map_or(Intent::Stay, |member| member.intent)
    }

    /// Returns true if this node drains, and is expected back.
    pub(super) fn is_restarting(&self) -> bool {
        self.me.is_some_and(|me| self.intent_of(me).is_restart())
    }

    /// Returns the members that could take over as the owner, in the ring's order: they live, are
    /// not about to stop, and are in sync.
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

    /// Returns true if there are nodes that should hold the partition, and all of them are in sync.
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

    /// Returns the nodes that should hold the partition while some members are unresponsive. The
    /// replacement for such a node is the next one in a zone that has the fewest replicas.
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

    /// Returns true if a member has owed an answer since `since` for too long: for more than `time`
    /// plus twice the delay of its last answer. A busy member must not be replaced early, because
    /// the work of replacing it and asking it again would make it busier still.
    pub(super) fn is_unresponsive(&self, node: Process, since: Millis, time: Millis) -> bool {
        let delay = self.delays.iter().find(|(from, _)| *from == node);
        let delay = delay.map_or(0, |(_, delay)| 2 * delay);
        self.now > since + time + delay.min(SLOW_MAX_MS)
    }
}

/// Input and output of one call of a partition.
#[derive(Debug)]
pub struct Step<'a, T> {
    members: Members<'a>,
    /// The events that an owner adds to the feed.
    pub feed: FeedFilter,
    /// What the caller has to do, in this order.
    pub out: Vec<Output<T>>,
}

impl<'a, T> Step<'a, T> {
    /// Begins a step without outputs, and without a feed.
    pub fn new(members: Members<'a>) -> Self {
        let feed = FeedFilter::default();
        let out = Vec::new();
        Self { members, feed, out }
    }

    /// Adds the output that sends a message.
    pub(super) fn send(&mut self, to: Process, message: ReplicaMessage) {
        self.out.push(Output::Send { to, message });
    }
}

impl<'a, T> std::ops::Deref for Step<'a, T> {
    type Target = Members<'a>;

    fn deref(&self) -> &Members<'a> {
        &self.members
    }
}

/// An action for the caller. `T` identifies a sender that waits for the outcome of its message.
#[derive(Debug)]
pub enum Output<T> {
    /// Send a message to another node, after all earlier ones to that node.
    Send {
        to: Process,
        message: ReplicaMessage,
    },
    /// Send an acknowledgment, after all earlier ones. It waits for the disk if the node's journal
    /// demands that. It also does if the replica `completes_backfill`, because the owner may then
    /// drop other replicas.
    Acknowledge {
        to: Process,
        message: ReplicaMessage,
        completes_backfill: bool,
    },
    /// Submit a change of the partition's entry to the map. It may get lost.
    Propose(EntryChange),
    /// Call [`super::Partition::written`] with this position when all changes so far are on disk.
    AwaitDisk(Position),
    /// Call [`super::Partition::next_chunk`] when [`super::Transfers`] has space for a chunk from
    /// this node.
    WantsChunk(Process, ChunkPriority),
    /// Tell the sender the outcomes of its messages. It repeats those whose outcome is unknown,
    /// with the same ids.
    Settled {
        to: T,
        /// Number of nodes that hold all accepted ones.
        copies: usize,
        outcomes: Vec<Outcome>,
        /// One for each outcome if the sender wants them, else none. Only those of accepted
        /// messages mean something.
        positions: Vec<Position>,
    },
    /// Send [`ReplicaMessage::Flushed`] with these fields when all changes so far are on disk: at
    /// once if the node has no disk, and never if it has failed. If `to` is `None`, give it to
    /// [`super::Partition::receive`] as from this node.
    Flush {
        to: Option<Process>,
        attempt: Attempt,
        offset: Offset,
    },
    /// Wake the readers of this stream: more of it is committed.
    Committed(StreamKey),
    /// Begin to serve readers. All readers of the partition subscribe anew.
    Serving,
    /// Report a replica that is replaced because it does not acknowledge.
    Unresponsive(Process),
}
