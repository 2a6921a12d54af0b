//! This node's part in the answers to operators.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;

use super::session::Session;
use super::state::Router;
use super::state::shard::Shard;
use crate::id::{RoomName, StreamKey};
use crate::inspect::{
    Inspection, RoomRanking, RoomState, RoomSummary, SessionDetails, SubjectReport,
};
use crate::util::json::to_vec;
use crate::util::lock::locked;

/// Maximum number of a user's sessions that a node describes.
const SESSIONS_MAX: usize = 100;
/// Maximum number of a session's rooms that are named.
const SESSION_ROOMS_MAX: usize = 100;
const MINUTE_MS: u64 = 60_000;

impl Router {
    /// Returns the answer to an operator's request, in JSON.
    pub(crate) fn inspect(&self, inspection: Inspection) -> Bytes {
        let controls = self.controls.get();
        let json = match inspection {
            Inspection::Subject(subject) => to_vec(&self.subject_report(&subject)),
            Inspection::Rooms {
                prefix,
                limit,
                part,
            } => {
                let mut ranking = self.owned_rooms(&prefix, part.into());
                ranking.keep_busiest(limit);
                to_vec(&ranking)
            }
            Inspection::Tail(request) => to_vec(&self.observer.poll_tail(request)),
            Inspection::Stats(since_ms) => to_vec(&locked(&self.samples).report(since_ms)),
            Inspection::Settings => to_vec(&controls.map(|it| it.settings())),
            Inspection::SetLogFilter(filter) => {
                to_vec(&controls.and_then(|it| it.set_log_filter(&filter)))
            }
            Inspection::Leave => {
                let is_repeat = *self.is_dismissed.borrow();
                to_vec(&(is_repeat || self.is_dismissed.send(true).is_ok()))
            }
        };
        json.into()
    }

    fn subject_report(&self, subject: &StreamKey) -> SubjectReport {
        let mut report = SubjectReport {
            recent: self.observer.recent(subject),
            ..SubjectReport::default()
        };
        let shard = self.shard(subject);
        if let StreamKey::Room(room) = subject {
            report.room = self.room_summary(&shard, room, self.unix_ms());
        }
        let readers = shard.directory.readers(subject).iter();
        let sessions =
            readers.filter_map(|it| Some((Arc::clone(it.session.as_ref()?), it.since_ms)));
        let sessions: Vec<_> = sessions.take(SESSIONS_MAX).collect();
        drop(shard);
        let details = (sessions.iter()).filter_map(|(it, since)| self.session_details(it, *since));
        report.sessions = details.collect();
        report
    }

    fn session_details(&self, session: &Session, since: u64) -> Option<SessionDetails> {
        let client = session.client.get()?;
        let mut rooms = [session.room_names(), session.attached()].concat();
        rooms.sort_unstable();
        rooms.dedup();
        let named = rooms.iter().take(SESSION_ROOMS_MAX);
        Some(SessionDetails {
            node: self.me.to_string(),
            session: session.id().to_string(),
            since,
            address: client.address.to_string(),
            user_agent: client.user_agent.clone(),
            protocol: client.protocol.to_owned(),
            rooms: named.map(ToString::to_string).collect(),
            room_count: rooms.len(),
            queued_bytes: session.outbox().bytes(),
        })
    }

    /// Lists the rooms of one shard that this node owns, and that have messages, members or users.
    fn owned_rooms(&self, prefix: &str, part: usize) -> RoomRanking {
        let Some(shard) = self.shards.get(part).map(locked) else {
            return RoomRanking::default();
        };
        let stored = shard.streams.streams_with_data().filter_map(|it| match it {
            StreamKey::Room(room) => Some(room),
            StreamKey::Inbox(_) => None,
        });
        let names = stored.chain(shard.rosters.rooms());
        let names: HashSet<_> = names.filter(|it| it.as_str().starts_with(prefix)).collect();
        let unix_ms = self.unix_ms();
        let rooms = (names.into_iter()).filter_map(|it| self.room_summary(&shard, it, unix_ms));
        let rooms: Vec<_> =
            (rooms.filter(|it| it.users > 0 || it.state.members + it.state.stored > 0)).collect();
        RoomRanking {
            total: rooms.len(),
            rooms,
            more: part + 1 < self.shards.len(),
        }
    }

    /// Returns `None` unless this node serves the room.
    fn room_summary(&self, shard: &Shard, room: &RoomName, unix_ms: u64) -> Option<RoomSummary> {
        let partition = self.topology.load().view.partition(room.as_str());
        let (copy, _) = shard.streams.of(partition).served()?;
        let key = StreamKey::Room(room.clone());
        let stream = copy.stream(&key);
        let count_since = |unix_ms| stream.map_or(0, |it| it.count_since(unix_ms));
        let last = stream.and_then(|it| it.after(0).next_back());
        Some(RoomSummary {
            room: room.to_string(),
            users: shard.rosters.count(room),
            state: RoomState {
                owner: self.me.to_string(),
                members: copy.count_live(&key),
                stored: count_since(0),
                per_minute: count_since(unix_ms.saturating_sub(MINUTE_MS)),
                last_at: last.map(|it| it.message.ts_ms),
            },
        })
    }
}
