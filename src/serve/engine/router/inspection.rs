//! Serves this node's part of an operator's inspection request.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};

use ringpost_base::util::json::to_vec;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::metrics::history::History;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_protocol::inspect::{
    ClientDetails, Inspection, RoomRange, RoomRanking, RoomState, RoomSummary, RoomsInRange,
    SessionDetails, SubjectReport,
};
use tokio::sync::watch;

use super::observer::Observer;
use super::session::Session;
use super::shard::Shard;
use super::shards::Shards;
use crate::clock::NodeClock;

/// Maximum number of sessions reported per user.
const SESSIONS_MAX: usize = 100;
/// Maximum number of rooms listed per session.
const SESSION_ROOMS_MAX: usize = 100;
const MINUTE_MS: u64 = 60_000;

/// The state behind the inspection API.
#[derive(Debug)]
pub struct Inspections {
    clock: NodeClock,
    observer: Arc<Observer>,
    /// Metrics from the last few minutes, for the dashboard.
    pub samples: Mutex<History>,
    /// Only set when running under `ringpost serve`.
    pub controls: OnceLock<Box<dyn ProcessControls>>,
    /// Set to `true` when an operator removes this node. It only has a receiver while the
    /// application is waiting for that.
    pub is_dismissed: watch::Sender<bool>,
}

impl Inspections {
    pub(super) fn new(clock: NodeClock, observer: Arc<Observer>) -> Self {
        Self {
            clock,
            observer,
            samples: Mutex::default(),
            controls: OnceLock::new(),
            is_dismissed: watch::Sender::default(),
        }
    }

    /// Handles an inspection request and returns the response as JSON.
    pub(super) fn respond(&self, shards: &Shards, view: &View, inspection: Inspection) -> String {
        let controls = self.controls.get();
        let json = match inspection {
            Inspection::Subject(subject) => to_vec(&self.subject_report(shards, view, &subject)),
            Inspection::Rooms {
                prefix,
                limit,
                part,
            } => {
                let mut ranking = self.owned_rooms(shards, view, &prefix, part.into());
                ranking.keep_busiest(limit);
                to_vec(&ranking)
            }
            Inspection::RoomsByName { range, part } => {
                to_vec(&self.rooms_in_range(shards, view, &range, part.into()))
            }
            Inspection::Tail(request) => to_vec(&self.observer.poll_tail(request)),
            Inspection::Stats(since_ms) => to_vec(&locked(&self.samples).report(since_ms)),
            Inspection::Settings => to_vec(&controls.map(|controls| controls.settings())),
            Inspection::SetLogFilter(filter) => {
                to_vec(&controls.and_then(|controls| controls.set_log_filter(&filter)))
            }
            Inspection::Leave => {
                let is_retry = *self.is_dismissed.borrow();
                to_vec(&(is_retry || self.is_dismissed.send(true).is_ok()))
            }
        };
        String::from_utf8(json).expect("JSON is UTF-8")
    }

    fn subject_report(&self, shards: &Shards, view: &View, subject: &StreamKey) -> SubjectReport {
        let mut report = SubjectReport {
            recent: self.observer.recent(subject),
            ..SubjectReport::default()
        };
        let shard = shards.lock_partition(view.partition(subject.as_str()));
        if let StreamKey::Room(room) = subject {
            report.room = room_summary(&shard, view, room, self.clock.unix_ms());
        }
        let sessions = shard.inboxes.of(subject).take(SESSIONS_MAX);
        let sessions: Vec<_> = sessions
            .map(|(session, since_ms)| (Arc::clone(session), since_ms))
            .collect();
        drop(shard);
        let details = sessions
            .iter()
            .filter_map(|(session, since_ms)| session_details(view, session, *since_ms));
        report.sessions = details.collect();
        report
    }

    /// Lists the rooms in shard `part` that this node owns.
    fn owned_rooms(&self, shards: &Shards, view: &View, prefix: &str, part: usize) -> RoomRanking {
        if part >= shards.count() {
            return RoomRanking::default();
        }
        let shard = shards.lock(part);
        let unix_ms = self.clock.unix_ms();
        let range = RoomRange {
            prefix: prefix.to_owned(),
            ..RoomRange::default()
        };
        let names = listed_rooms(&shard, &range, usize::MAX);
        let rooms: Vec<_> = names
            .into_iter()
            .filter_map(|room| room_summary(&shard, view, room, unix_ms))
            .collect();
        RoomRanking {
            total: rooms.len(),
            rooms,
            more: part + 1 < shards.count(),
        }
    }

    /// Like [`Self::owned_rooms`], but in name order.
    fn rooms_in_range(
        &self,
        shards: &Shards,
        view: &View,
        range: &RoomRange,
        part: usize,
    ) -> RoomsInRange {
        if part >= shards.count() {
            return RoomsInRange::default();
        }
        let shard = shards.lock(part);
        let unix_ms = self.clock.unix_ms();
        let limit = range.limit.into();
        let names = listed_rooms(&shard, range, limit).into_iter();
        let rooms = names.filter_map(|room| room_summary(&shard, view, room, unix_ms));
        let served = shard.streams.served_partitions();
        RoomsInRange {
            rooms: rooms.take(limit).collect(),
            partitions: served.map(PartitionId::get).collect(),
            more: part + 1 < shards.count(),
        }
    }
}

/// Returns a shard's conversations in a range, and its other rooms that have messages or present
/// users. It may omit those after the first `limit`.
fn listed_rooms<'a>(shard: &'a Shard, range: &RoomRange, limit: usize) -> BTreeSet<&'a RoomName> {
    let held = shard.presence.held_rooms();
    let present = held.filter(|room| range.contains(room) && shard.presence.user_count(room) > 0);
    let mut rooms: BTreeSet<_> = present.collect();
    // No name sorts before a space, and none starts with an invalid prefix.
    let Ok(first) = RoomName::new(range.prefix.as_str().max(" ")) else {
        return rooms;
    };
    let first = range.after.as_ref().map_or(&first, |it| it.max(&first));
    let mut add = |sorted: &mut dyn Iterator<Item = &'a RoomName>| {
        let later = sorted.skip_while(|room| Some(*room) == range.after.as_ref());
        rooms.extend(later.take_while(|room| range.contains(room)).take(limit));
    };
    let partitions = shard.streams.partitions();
    for (replica, _) in partitions.ids().filter_map(|id| partitions.of(id).served()) {
        add(&mut replica.streams().rooms_from(first));
        add(&mut replica.rows().with_tallies_from(first));
    }
    rooms
}

fn session_details(view: &View, session: &Session, since: u64) -> Option<SessionDetails> {
    let client = session.client.get()?;
    let mut rooms = session.all_rooms();
    rooms.sort_unstable();
    Some(SessionDetails {
        node: view.me.to_string(),
        session: session.id().to_string(),
        since,
        client: ClientDetails {
            address: client.address.to_string(),
            user_agent: client.user_agent.clone(),
            protocol: client.protocol.to_owned(),
            rooms: rooms
                .iter()
                .take(SESSION_ROOMS_MAX)
                .map(ToString::to_string)
                .collect(),
            room_count: rooms.len(),
            queued_bytes: session.queued_bytes(),
        },
    })
}

/// Summarizes a room, or returns `None` if this node does not serve it.
fn room_summary(shard: &Shard, view: &View, room: &RoomName, unix_ms: u64) -> Option<RoomSummary> {
    let (copy, _) = shard
        .streams
        .partitions()
        .of(view.partition(room.as_str()))
        .served()?;
    let key = StreamKey::Room(room.clone());
    let stream = copy.stream(&key);
    let count_since = |unix_ms| stream.map_or(0, |stream| stream.count_since(unix_ms));
    let last = stream.and_then(|stream| stream.after(0).next_back());
    Some(RoomSummary {
        room: room.to_string(),
        users: shard.presence.user_count(room),
        state: RoomState {
            owner: view.me.to_string(),
            passive: copy.stubs().top(&key).is_some(),
            members: copy.rows().live(&key),
            stored: count_since(0),
            per_minute: count_since(unix_ms.saturating_sub(MINUTE_MS)),
            last_at: last.map(|entry| entry.message.ts_ms),
        },
    })
}
