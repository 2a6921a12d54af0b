//! The input and output of one call of a partition's state machine.

use super::message::ReplicaMessage;
use super::transfers::ChunkWish;
use crate::error::Outcome;
use crate::id::{StreamKey, ZoneName};
use crate::ring::zones::spread;
use crate::store::{FeedFilter, Millis, Offset, Position, Process, Version};

/// Maximum additional time for members that answer slowly, because they or the network have a lot to do.
const SLOW_MAX_MS: Millis = 6000;

/// What the state of this node's disk means for its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalDisk<'a> {
    /// Nothing special, or the node has no disk.
    #[default]
    Usual,
    /// The disk has failed under `--sync always`, so this node's copies do not count.
    Refusing,
    /// The node drains, and its disk outlasts it. It keeps a copy unless enough of `disks`, the live members with a disk
    /// that works, have the partition.
    Draining { disks: &'a [Process] },
}

/// The members and the ring's order for one partition, at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Members<'a> {
    /// Time of the node's own clock.
    pub now: Millis,
    /// The node's wall clock, as the lowest version for new messages and keyed entries.
    pub clock: Version,
    /// Time after which the messages of every stream have expired.
    pub age_max_ms: Millis,
    /// Time after which the messages of conversations have expired, if that is later.
    pub conversation_age_ms: Millis,
    /// All live members, this node included.
    pub live: &'a [Process],
    /// Live members in the ring's order for this partition. Draining members come last, and are left out in the end.
    pub preference: &'a [Process],
    /// The zones of the members that have one. `preference` is already spread over them.
    pub zones: &'a [(Process, ZoneName)],
    /// Number of copies that a partition should have, the owner's included.
    pub replicas: usize,
    /// Number of copies that a message needs before its sender gets a receipt.
    pub min_copies: usize,
    /// Number of nodes that belong to the cluster and are not live.
    pub absent: usize,
    /// True if absent nodes may have accepted messages that no live node has on its disk.
    pub may_lack: bool,
    /// The state of this node's disk.
    pub disk: LocalDisk<'a>,
    /// Size of one chunk of a copy, in bytes. Only a chunk with a single message, or with [`crate::store::SnapshotMeta`], is larger.
    pub chunk_bytes: usize,
    /// Time that each node has taken for its latest answer.
    pub delays: &'a [(Process, Millis)],
}

impl<'a> Members<'a> {
    /// Returns the nodes that should hold the partition.
    pub(super) fn wanted(&self) -> &'a [Process] {
        &self.preference[..self.replicas.min(self.preference.len())]
    }

    /// Returns the nodes that should hold the partition while some members are silent. The stand-in for a silent node is
    /// the next one in a zone that has the fewest copies.
    pub(super) fn wanted_without(&self, silent: &[Process]) -> Vec<Process> {
        let answers = |node: &Process| !silent.contains(node);
        let mut order: Vec<Process> = self.preference.iter().copied().filter(answers).collect();
        let kept = self.wanted().iter().copied().filter(answers).count();
        if kept < self.wanted().len() {
            let zone_of = |node: &Process| self.zones.iter().find(|(member, _)| member == node);
            spread(&mut order, kept, |node| zone_of(node).map(|(_, zone)| zone));
        }
        order.truncate(self.replicas);
        order
    }

    /// Returns true if a member has owed an answer since `since` for longer than `time` and twice the time of its last
    /// answer. A busy member must not be given up early, because new questions would make it busier still.
    pub(super) fn is_silent(&self, node: Process, since: Millis, time: Millis) -> bool {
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
        let (feed, out) = (FeedFilter::default(), Vec::new());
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
    /// Call [`super::Partition::next_chunk`] when [`super::Transfers`] has space for a chunk from this node.
    WantsChunk(Process, ChunkWish),
    /// Tell the sender the outcomes of its messages. It repeats those whose outcome is unknown, with the same ids.
    Settled {
        to: T,
        /// Number of nodes that hold all accepted ones.
        copies: usize,
        outcomes: Vec<Outcome>,
        /// One for each outcome if the sender wants them, else none. Only those of accepted messages mean something.
        positions: Vec<Position>,
    },
    /// Send [`ReplicaMessage::Flushed`] with these fields when all changes so far are on disk: at once if the node has no
    /// disk, and never if it has failed. If `to` is this node, give the message to [`super::Partition::receive`].
    Flush {
        to: Process,
        attempt: u32,
        offset: Offset,
    },
    /// Report that so many messages and keyed entries were set aside, because their copy had missed forgotten marks.
    SetAside(usize),
    /// Wake the readers of this stream: more of it is committed.
    Committed(StreamKey),
    /// Begin to serve readers. All readers of the partition subscribe anew.
    Serving,
    /// Report a replica that was left out because it does not acknowledge.
    Silent(Process),
}
