//! Partition configuration, and the snapshot of node state that is passed to each
//! [`PartitionSet`](crate::PartitionSet) call.

use std::time::Duration;

use ringpost_base::config::{MinCopies, Shares};
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    FeedFilter, LimitRules, Millis, PartitionLog, Process, RetentionPolicy, SenderTombstones,
    StreamLimits, Version,
};
use ringpost_cluster::map::{Entry, PartitionMap};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, MemberState, View};

use super::placement::{Owners, Placement};
use super::step::{IncarnationStatus, LocalDisk};

/// The settings that all partitions of a node share.
#[derive(Debug, Clone, Copy)]
pub struct PartitionConfig {
    /// Number of replicas below which new messages are refused. `Context::min_copies` has the
    /// number in force.
    pub min_copies: MinCopies,
    /// Limits of an inbox.
    pub inboxes: StreamLimits,
    /// Limits of a room. Its unread messages are those on their way to a node with members.
    pub rooms: StreamLimits,
    /// Limits of a room with members.
    pub conversations: StreamLimits,
    /// Maximum number of members of a room.
    pub room_members_max: usize,
    /// Time for which repeats of a message are recognized.
    pub ids_ms: Millis,
    /// Time for which a node may be absent and still count as a part of the cluster.
    pub absence_ms: Millis,
    /// `--repair-after`, if it is given.
    pub repair_after_ms: Option<Millis>,
    /// Memory for all partitions of the node, in bytes. See [`ringpost_chat::Budget`].
    pub node_bytes_max: usize,
    /// Maximum size of a message that comes in one piece, in bytes.
    pub message_bytes_max: usize,
    /// Size up to which appends may make a body grow, in bytes of UTF-8.
    pub open_bytes_max: usize,
    /// Shares of these limits that the messages of one user may fill.
    pub shares: Shares,
    pub feed: FeedConfig,
}

/// The settings of the feed. By default there is none.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeedConfig {
    pub filter: FeedFilter,
    /// Memory for the expendable events in all replicas of the node, in bytes.
    pub bytes_max: usize,
    /// Time after which a message that is not read causes an event.
    pub unread_after_ms: Millis,
}

impl PartitionConfig {
    /// Returns the time after which the messages of every stream have expired, except in
    /// conversations.
    pub(super) fn age_max_ms(&self, rules: &dyn LimitRules) -> Millis {
        let defaults = self.inboxes.age_max_ms.max(self.rooms.age_max_ms);
        defaults.max(rules.longest_age_ms())
    }

    /// Returns the time for which a node's index keeps a sender tombstone. Only the partition of
    /// the sender's inbox knows when it is forgotten, so in the others it has to outlast the
    /// messages.
    pub fn sender_tombstones_ms(&self, rules: &dyn LimitRules) -> Millis {
        let age_ms = self.age_max_ms(rules).max(self.conversations.age_max_ms);
        self.absence_ms.max(age_ms)
    }
}

/// State of the node that partitions depend on, at one moment.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// Time of the node's own clock.
    pub now: Duration,
    /// The wall clock, in microseconds since the Unix epoch. Only this orders the messages of
    /// different partitions.
    pub unix_us: u64,
    /// The node's index of the tombstones that remove all messages of a sender.
    pub sent: &'a SenderTombstones,
    /// The members and the ring.
    pub view: &'a View,
    pub map: &'a PartitionMap,
    /// This node has a lease, and sees a majority of the voters. Otherwise it stores nothing.
    pub has_majority: bool,
    /// The node has had no majority for longer than a start or a change of voters takes.
    pub is_cut_off: bool,
    /// The processes of `view` and `map`.
    pub placement: &'a Placement,
    pub owners: &'a Owners,
    pub config: &'a PartitionConfig,
    /// The operator's rules, which give some streams other limits.
    pub rules: &'a dyn LimitRules,
    pub disk: LocalDisk,
}

impl<'a> Context<'a> {
    /// Returns the number of replicas that a message needs now.
    pub fn min_copies(&self) -> usize {
        self.placement.min_copies(self.config.min_copies)
    }

    /// Returns the partition that a stream belongs to.
    pub fn partition(&self, key: &StreamKey) -> PartitionId {
        self.view.partition(key.as_str())
    }

    /// Returns true if a partition is unavailable and a failover will not help. That is so if this
    /// node has lost its majority, if the in-sync replicas are absent, or if they are gone and a
    /// member or a directory that may have a replica is absent.
    pub fn is_waiting(&self, partition: PartitionId) -> bool {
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

    /// Returns the limits of a stream: those of the configuration, unless a rule gives it others.
    pub fn limits(&self, key: &StreamKey) -> StreamLimits {
        self.limits_as(key, false)
    }

    /// Like [`Self::limits`], for a room that may have members. That changes only how much history
    /// it keeps.
    pub(super) fn limits_as(&self, key: &StreamKey, is_conversation: bool) -> StreamLimits {
        let config = self.config;
        let defaults = if is_conversation {
            config.conversations
        } else if key.is_room() {
            config.rooms
        } else {
            config.inboxes
        };
        self.rules.limits(key, defaults)
    }

    /// Returns the lowest version for new messages and keyed entries.
    pub(super) fn clock(&self) -> Version {
        Version(self.unix_us).max(self.sent.newest().next())
    }

    /// Returns the wall clock, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        self.unix_us / 1000
    }

    /// Returns the time after which a client's position may be too old, even if its stream has had
    /// no message since.
    pub fn position_ms(&self) -> u64 {
        self.config
            .inboxes
            .age_max_ms
            .max(self.config.rooms.age_max_ms)
    }

    /// Returns how long a partition remembers what is not a message.
    pub(super) fn retention_policy(&self, replica: &PartitionLog) -> RetentionPolicy {
        let config = self.config;
        let inbox_ms = config.inboxes.age_max_ms;
        let room_ms = config.rooms.age_max_ms;
        let conversation_ms = replica
            .has_tallies()
            .then_some(config.conversations.age_max_ms);
        RetentionPolicy {
            ids_ms: config.ids_ms,
            shortest_ms: config
                .ids_ms
                .min(inbox_ms)
                .min(room_ms)
                .min(conversation_ms.unwrap_or(Millis::MAX))
                .min(config.absence_ms),
            tombstones_ms: config.absence_ms,
            longest_ms: config
                .age_max_ms(self.rules)
                .max(conversation_ms.unwrap_or(0)),
            low_watermarks_ms: self.position_ms(),
            node_bytes_max: config.node_bytes_max,
            partitions: self.view.partitions.count().into(),
        }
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

    /// Returns the owner of a partition, unless that is this node; see [`Placement::owner`].
    pub fn remote_owner(&self, partition: PartitionId) -> Option<&'a Member> {
        let owner = self.placement.owner(self.view, self.owners, partition);
        owner.filter(|owner| owner.id != self.view.me)
    }

    /// Returns the nodes that know the members of a room: its owner, and the next nodes on the
    /// ring.
    pub fn roster_nodes(&self, name: &str) -> impl Iterator<Item = &'a Member> {
        let partition = self.view.partition(name);
        let owner = self.placement.owner(self.view, self.owners, partition);
        let others = self.view.preference(name);
        let others = others.filter(move |other| owner.is_none_or(|owner| owner.id != other.id));
        let all = owner.into_iter().chain(others);
        all.take(self.placement.replicas)
    }

    /// Returns true if this node owns the stream, or is the ring's first node while the map gives
    /// no owner that lives.
    pub fn is_mine(&self, key: &StreamKey) -> bool {
        self.remote_owner(self.partition(key)).is_none()
    }

    /// Returns true if this node owns the stream and knows its readers on all other nodes.
    pub fn may_serve(&self, key: &StreamKey) -> bool {
        self.owners.is_ready(self.partition(key))
    }
}
