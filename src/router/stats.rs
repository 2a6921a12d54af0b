//! What the router has at this moment, for metrics, the admin address and a drain.

use super::state::Router;
use super::state::shard::{LocalRoom, Shard};
use crate::id::{NodeId, RoomName};
use crate::partition::StreamCounts;
use crate::protocol::api::sessions::{ListedRoom, NamePattern, NodeReport, RoomList};
use crate::store::Usage;
use crate::util::lock::locked;

/// Maximum number of rooms in one part of a list. With the longest names they take about 500 KB.
const LISTED_ROOMS_MAX: usize = 2000;

impl Router {
    /// Returns the ids of all live members, this node included, sorted.
    pub(crate) fn live_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self
            .topology()
            .links()
            .map(|it| it.node().clone())
            .collect();
        nodes.push(self.me.clone());
        nodes.sort();
        nodes
    }

    /// Returns the number of open sessions on this node.
    pub fn session_count(&self) -> u64 {
        let closed = self.counters.sessions_closed.get();
        self.counters.sessions_opened.get().saturating_sub(closed)
    }

    /// Returns the number of sessions on other nodes whose users this node owns.
    pub fn guest_count(&self) -> usize {
        self.sum(|shard| shard.directory.guests)
    }

    /// Returns the number of rooms in which sessions listen as those of members, once for each session.
    pub fn member_listener_count(&self) -> usize {
        self.member_listeners.count()
    }

    /// Returns the number of stored messages of this node's senders without an outcome.
    pub fn pending_sends(&self) -> usize {
        self.sum(|shard| shard.send_queues.len())
    }

    /// Counts the copies on this node.
    pub fn stream_counts(&self) -> StreamCounts {
        let mut counts = StreamCounts::default();
        for shard in &self.shards {
            locked(shard).streams.count(&mut counts);
        }
        counts
    }

    /// Counts the inboxes and rooms of which this node has messages, members or marks. It visits each of them.
    pub fn count_streams_with_data(&self) -> usize {
        let shards = self.shards.iter();
        (shards.map(|it| locked(it).streams.streams_with_data().count())).sum()
    }

    /// Returns the memory that the copies on this node take.
    pub fn memory(&self) -> Usage {
        self.budget.usage()
    }

    /// Returns how often a message had to wait until history was evicted.
    pub(crate) fn eviction_waits(&self) -> u64 {
        self.budget.waits()
    }

    /// Counts the sessions of this node, their users and their rooms.
    pub(super) fn node_report(&self) -> NodeReport {
        let mut report = NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: self.unix_ms().saturating_sub(self.generation().0),
            ..NodeReport::default()
        };
        for shard in &self.shards {
            let (shard, mut last) = (&*locked(shard), None);
            for user in shard.directory.sessions().map(|session| session.user()) {
                report.sessions += 1;
                report.users += u64::from(last.replace(user) != Some(user));
            }
            for room in shard.rooms.by_name.values() {
                let subscribers = room.subscriber_count() as u64;
                report.rooms += subscribers.min(1);
                report.subscriptions += subscribers;
            }
        }
        report
    }

    /// Lists the rooms with sessions on this node whose names match. Each shard is a part, so that no call takes long.
    pub(super) fn room_list(&self, pattern: Option<&NamePattern>, part: usize) -> RoomList {
        let Some(shard) = self.shards.get(part) else {
            return RoomList::default();
        };
        let listed = |(room, it): (&RoomName, &LocalRoom)| ListedRoom {
            room: room.clone(),
            sessions: it.subscriber_count() as u64,
        };
        let mut rooms: Vec<_> = locked(shard).rooms.by_name.iter().map(listed).collect();
        rooms.retain(|it| it.sessions > 0);
        rooms.retain(|it| pattern.is_none_or(|pattern| pattern.matches(it.room.as_str())));
        let is_cut = rooms.len() > LISTED_ROOMS_MAX;
        rooms.truncate(LISTED_ROOMS_MAX);
        let more = part + 1 < self.shards.len();
        RoomList {
            rooms,
            is_cut,
            more,
        }
    }

    fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
        let shards = self.shards.iter();
        shards.map(|shard| count(&locked(shard))).sum()
    }
}
