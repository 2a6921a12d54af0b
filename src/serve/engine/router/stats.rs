//! Point-in-time statistics for metrics, the admin API and draining.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_chat::{Budget, Consumer, StreamCounts, Usage};
use ringpost_common::id::{RoomName, SessionId, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_messaging::delivery::MemberListeners;
use ringpost_protocol::api::sessions::{ListedRoom, NamePattern, NodeReport, RoomList};
use ringpost_protocol::client::presence::{Clients, LIST_BYTES_MAX};

use super::shard::Shard;
use super::shards::Shards;

/// Maximum number of rooms in one part of a room list. With the longest names, this is about 500
/// KB.
const LISTED_ROOMS_MAX: usize = 2000;

/// A view of a node's statistics. Most methods lock each shard in turn, but none of them wakes a
/// shard.
#[derive(Debug, Clone, Copy)]
pub struct Stats<'a> {
    pub(super) shards: &'a Shards,
    pub(super) budget: &'a Budget,
    pub(super) member_listeners: &'a MemberListeners,
    pub(super) counters: &'a Counters,
}

/// A node's state for one room, for use in test assertions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoomReport {
    /// Local sessions that have joined or are joining.
    pub members: Vec<SessionId>,
    /// Whether any listener is not live yet or still has messages to receive.
    pub is_unsettled: bool,
    /// The users in the room and their nodes, if this node keeps the room's roster. A user with no
    /// nodes may still return.
    pub roster: Vec<(UserId, Vec<NodeId>)>,
    /// The clients in that roster.
    pub clients: Clients,
}

impl Stats<'_> {
    /// Returns the number of open sessions on this node.
    pub fn session_count(&self) -> u64 {
        let closed = self.counters.sessions_closed.get();
        self.counters.sessions_opened.get().saturating_sub(closed)
    }

    /// Returns the number of sessions on other nodes whose users this node owns.
    pub fn guest_count(&self) -> usize {
        self.sum(|shard| shard.subscribers.guest_count())
    }

    /// Returns the number of member listeners, that is, session and room pairs in which the session
    /// listens as a member.
    pub fn member_listener_count(&self) -> usize {
        self.member_listeners.count()
    }

    /// Returns the number of stored messages from local senders that are awaiting an outcome.
    pub fn pending_sends(&self) -> usize {
        self.sum(|shard| shard.sending.pending())
    }

    /// Counts the streams in this node's replicas.
    pub fn stream_counts(&self) -> StreamCounts {
        let mut counts = StreamCounts::default();
        for shard in self.shards.each() {
            shard.streams.count(&mut counts);
        }
        counts
    }

    /// Counts the inboxes and rooms for which this node holds messages, members or tombstones. This
    /// visits every one of them.
    pub fn count_streams_with_data(&self) -> usize {
        self.sum(|shard| shard.streams.streams_with_data().count())
    }

    /// Returns whether any of this node's replicas has a room that exists only in the archive.
    pub fn has_passive_rooms(&self) -> bool {
        self.sum(|shard| shard.streams.count_stubs()) > 0
    }

    /// Returns whether any of this node's replicas was last written with an archive.
    pub fn was_archived(&self) -> bool {
        self.sum(|shard| shard.streams.count_archived()) > 0
    }

    /// Returns the memory used by this node's replicas.
    pub fn memory(&self) -> Usage {
        self.budget.usage()
    }

    /// Returns how many times a message had to wait for history to be evicted.
    pub fn eviction_waits(&self) -> u64 {
        self.budget.waits()
    }

    /// Returns the number of users who have nearly filled their quota on this node.
    pub fn users_near_quota(&self) -> usize {
        self.budget.users_near_quota()
    }

    /// Returns the memory used by the event feed across this node's replicas, in bytes.
    pub fn feed_bytes(&self) -> usize {
        self.budget.feed_usage().bytes
    }

    /// Returns the age, as of `unix_ms`, of the oldest event pending for `consumer`.
    pub(super) fn feed_lag(&self, consumer: Consumer, unix_ms: u64) -> Option<Duration> {
        let oldest = self.shards.each().filter_map(|shard| {
            let first = shard
                .streams
                .lanes(consumer)
                .filter_map(|(_, lane)| lane.values().next());
            first.map(|event| event.at.unix_ms()).min()
        });
        Some(Duration::from_millis(unix_ms.saturating_sub(oldest.min()?)))
    }

    /// Counts this node's sessions, users and rooms.
    pub(super) fn node_report(&self, uptime_ms: u64) -> NodeReport {
        let mut report = NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms,
            ..NodeReport::default()
        };
        for shard in self.shards.each() {
            let mut last = None;
            for user in shard.inboxes.all().map(|(session, _)| session.user()) {
                report.sessions += 1;
                // A user's sessions are adjacent.
                if last.replace(user) != Some(user) {
                    report.users += 1;
                }
            }
            for (_, room) in shard.rooms.all() {
                let subscribers = room.subscriber_count() as u64;
                if subscribers > 0 {
                    report.rooms += 1;
                }
                report.subscriptions += subscribers;
            }
        }
        report
    }

    /// Lists the rooms that match `pattern` and have sessions on this node. Each `part` covers one
    /// shard, which keeps every call short.
    pub(super) fn room_list(&self, pattern: Option<&NamePattern>, part: usize) -> RoomList {
        if part >= self.shards.count() {
            return RoomList::default();
        }
        let shard = self.shards.lock(part);
        let rooms = shard.rooms.all().map(|(name, room)| ListedRoom {
            room: name.clone(),
            sessions: room.subscriber_count() as u64,
        });
        let mut rooms: Vec<_> = rooms.filter(|listed| listed.sessions > 0).collect();
        drop(shard);
        rooms.retain(|listed| pattern.is_none_or(|pattern| pattern.matches(listed.room.as_str())));
        let is_truncated = rooms.len() > LISTED_ROOMS_MAX;
        rooms.truncate(LISTED_ROOMS_MAX);
        let more = part + 1 < self.shards.count();
        RoomList {
            rooms,
            is_truncated,
            more,
        }
    }

    /// Returns the state of each room that has listeners or a roster on this node.
    pub fn room_reports(&self) -> BTreeMap<RoomName, RoomReport> {
        let mut reports: BTreeMap<RoomName, RoomReport> = BTreeMap::new();
        for shard in self.shards.each() {
            for (name, room) in shard.rooms.all() {
                let report = reports.entry(name.clone()).or_default();
                report.members = room.sessions().collect();
                report.is_unsettled = !room.is_settled();
            }
            for (name, roster) in shard.presence.rosters() {
                let report = reports.entry(name.clone()).or_default();
                report.roster = roster;
                report.clients = shard.presence.clients(name, LIST_BYTES_MAX);
            }
        }
        reports
    }

    fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
        self.shards.each().map(|shard| count(&shard)).sum()
    }
}
