//! Chat settings, and the node state that is passed to each [`Store`](crate::Store) call.

use std::ops::Deref;
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::Member;
use ringpost_common::config::{Quotas, RoomConfig};
use ringpost_common::id::StreamKey;
use ringpost_common::metrics::counters::Counters;
use ringpost_replication::Millis;

use crate::model::Consumer;
use crate::model::limits::FOREVER;
use crate::model::{FeedFilter, LimitRules, StreamLimits, Version};
use crate::sender_tombstones::SenderTombstones;

/// The settings that all partitions of a node share.
#[derive(Debug, Clone, Copy)]
pub struct PartitionConfig {
    pub replication: ringpost_replication::Config,
    pub inboxes: StreamLimits,
    /// A room's messages count as unread until they have reached every node that has members.
    pub rooms: StreamLimits,
    /// The limits of a conversation.
    pub conversations: StreamLimits,
    /// `--max-room-members`.
    pub room_members_max: usize,
    /// `--max-rooms-per-user`.
    pub user_rooms_max: usize,
    /// `--request-timeout`, which bounds how long a room slot stays reserved.
    pub request_timeout: Duration,
    /// How long duplicates of a message are recognized.
    pub ids_ms: Millis,
    /// How long a node may be absent and still count as part of the cluster.
    pub absence_ms: Millis,
    /// The memory limit for all of the node's partitions. See [`Budget`](crate::Budget).
    pub node_bytes_max: usize,
    /// Maximum size of a message that is sent in one piece.
    pub message_bytes_max: usize,
    /// Maximum size that a body can reach through appends, in bytes of UTF-8.
    pub open_bytes_max: usize,
    /// Each user's quota, as a share of these limits.
    pub quotas: Quotas,
    pub feed: FeedConfig,
    /// `--passivate-after`. It has no effect without an archive.
    pub passivate_after_ms: Millis,
    /// `--archive-age`.
    pub archive_age_ms: Option<Millis>,
}

/// The event feed's settings. The default disables the feed.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeedConfig {
    pub filter: FeedFilter,
    /// The memory limit for expendable events across all of the node's replicas.
    pub bytes_max: usize,
    /// How long a message stays unread before it produces an `unread` event.
    pub unread_after_ms: Millis,
}

impl PartitionConfig {
    /// Returns the version below which `--archive-age` has expired all messages.
    pub fn oldest_version(&self, unix_ms: u64) -> Option<Version> {
        let age_ms = self.archive_age_ms?;
        Some(Version::at_ms(unix_ms.saturating_sub(age_ms)))
    }

    /// Returns the longest time for which an inbox or a plain room replays a message.
    pub(crate) fn longest_replay_ms(&self, rules: &dyn LimitRules) -> Millis {
        let defaults = self.inboxes.replay_ms().max(self.rooms.age_max_ms);
        defaults.max(rules.longest_age_ms())
    }

    /// Returns the minimum time for which a position in a conversation stays valid.
    pub(crate) fn conversation_position_ms(&self) -> Millis {
        match self.conversations.age_max_ms {
            FOREVER => millis(RoomConfig::ARCHIVED_AGE),
            age_ms => age_ms,
        }
    }

    /// Returns how long a node's index keeps a sender tombstone. Only the partition of the sender's
    /// inbox knows when the tombstone expires, so elsewhere it gets the longest of our periods.
    pub fn sender_tombstones_ms(&self, rules: &dyn LimitRules) -> Millis {
        self.absence_ms
            .max(self.longest_replay_ms(rules))
            .max(self.conversation_position_ms())
    }
}

/// The node state that chat depends on, at one instant. It dereferences to `cluster`.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub cluster: ringpost_replication::Context<'a>,
    /// The wall clock, in microseconds since the Unix epoch. Nothing else orders messages across
    /// partitions.
    pub unix_us: u64,
    /// The node's index of the tombstones that remove all of a sender's messages.
    pub sent: &'a SenderTombstones,
    pub config: &'a PartitionConfig,
    /// The operator's rules, which override the limits of some streams.
    pub rules: &'a dyn LimitRules,
    pub counters: &'a Counters,
}

impl<'a> Deref for Context<'a> {
    type Target = ringpost_replication::Context<'a>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl<'a> Context<'a> {
    /// Returns the node's monotonic clock.
    pub fn now_ms(&self) -> Millis {
        millis(self.now)
    }

    pub fn partition(&self, key: &StreamKey) -> PartitionId {
        self.view.partition(key.as_str())
    }

    /// Returns a stream's configured limits, unless a rule overrides them.
    pub fn limits(&self, key: &StreamKey) -> StreamLimits {
        self.limits_as(key, false)
    }

    /// Like [`Self::limits`], for a room that may be a conversation. Only the history limits
    /// differ.
    pub fn limits_as(&self, key: &StreamKey, is_conversation: bool) -> StreamLimits {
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

    /// Returns whether this node writes to an archive.
    pub fn has_archive(&self) -> bool {
        self.config.feed.filter.serves(Consumer::Archive)
    }

    /// Returns the lowest version that a new message or row may have.
    pub(crate) fn clock(&self) -> Version {
        Version(self.unix_us).max(self.sent.newest().next())
    }

    /// Returns the wall clock, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        self.unix_us / 1000
    }

    /// Returns how long a client's position stays valid if its stream has no new messages.
    pub fn position_ms(&self) -> u64 {
        self.config
            .inboxes
            .replay_ms()
            .max(self.config.rooms.age_max_ms)
    }

    /// Returns the nodes that hold a room's roster: its owner, then the next nodes on the ring.
    pub fn roster_nodes(&self, name: &str) -> impl Iterator<Item = &'a Member> {
        let partition = self.view.partition(name);
        let owner = self.placement.owner(self.view, self.owners, partition);
        let others = self.view.preference(name);
        let others = others.filter(move |other| owner.is_none_or(|owner| owner.id != other.id));
        let all = owner.into_iter().chain(others);
        all.take(self.placement.replicas())
    }

    /// Returns whether this node owns the stream. If the map names no live owner, that is the
    /// ring's first node.
    pub fn is_mine(&self, key: &StreamKey) -> bool {
        self.remote_owner(self.partition(key)).is_none()
    }

    /// Returns whether this node owns the stream and all other nodes have registered their readers.
    pub fn may_serve(&self, key: &StreamKey) -> bool {
        self.owners.is_ready(self.partition(key))
    }
}
