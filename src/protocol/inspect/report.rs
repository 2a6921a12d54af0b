//! What the node that serves an operator asks of each node, and the answers.
//!
//! The answers travel between nodes in the same JSON that the operator gets. No node
//! acts on them. If an answer cannot be parsed, its node is reported as missing.

use std::cmp::Reverse;
use std::net::SocketAddr;

use ringpost_base::id::StreamKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::activity::Activity;
use super::tail::TailRequest;

/// An operator's request to one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inspection {
    /// Asks for the node's `SubjectReport` of a user or room.
    Subject(StreamKey),
    /// Asks for a `RoomRanking` of the rooms that the node owns. The rooms are ranked
    /// in several parts, so that no single answer takes long.
    Rooms {
        /// The beginning of their names.
        prefix: String,
        /// Maximum number of rooms.
        limit: u16,
        /// The number of the part, from 0.
        part: u8,
    },
    /// Polls a tail. The answer is a `TailBatch`, or `null` if the node has too many tails.
    Tail(TailRequest),
    /// Asks for the samples of the node's metrics after this time, in milliseconds since the Unix epoch.
    Stats(u64),
    /// Asks for the running settings. The answer is `null` if the node's program does not tell them.
    Settings,
    /// Replaces the filter of the log. The answer is the new filter, or `null` if the node's program does not take it.
    SetLogFilter(String),
    /// Orders the node to drain and stop. The answer is `false` if its program does not take that order.
    Leave,
}

/// What the handshake has said about a client.
#[derive(Debug)]
pub struct ClientInfo {
    pub address: SocketAddr,
    pub user_agent: Option<Box<str>>,
    pub protocol: &'static str,
}

/// A session, as its own node knows it.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionDetails {
    pub node: String,
    pub session: String,
    /// The start, in milliseconds since the Unix epoch.
    pub since: u64,
    pub address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<Box<str>>,
    pub protocol: String,
    /// The first of the rooms that it has joined, or listens to as a member.
    pub rooms: Vec<String>,
    pub room_count: usize,
    /// Replies and stored messages that wait to be written to the client.
    pub queued_bytes: usize,
}

/// What one node, or all, know about a user or room.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SubjectReport {
    pub sessions: Vec<SessionDetails>,
    /// Only from the owner of a room.
    pub room: Option<RoomSummary>,
    pub recent: Vec<Activity>,
}

/// A room, as its owner knows it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RoomSummary {
    pub room: String,
    /// Users who have joined.
    pub users: u64,
    #[schema(inline)]
    #[serde(flatten)]
    pub state: RoomState,
}

/// What is stored of a room, and where.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RoomState {
    pub owner: String,
    pub members: usize,
    /// Messages in memory.
    pub stored: usize,
    /// Number of stored messages from the last minute.
    pub per_minute: usize,
    /// Time of the last one, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_at: Option<u64>,
}

/// The busiest of some rooms.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RoomRanking {
    pub rooms: Vec<RoomSummary>,
    /// Number of all these rooms.
    pub total: usize,
    /// The node has another part.
    pub more: bool,
}

impl RoomRanking {
    /// Adds other rooms, and keeps the `limit` busiest.
    pub fn merge(&mut self, other: Self, limit: u16) {
        self.total = self.total.saturating_add(other.total);
        self.rooms.extend(other.rooms);
        self.keep_busiest(limit);
    }

    /// Sorts the rooms, the busiest first, and keeps `limit` of them.
    pub fn keep_busiest(&mut self, limit: u16) {
        let load =
            |room: &RoomSummary| Reverse((room.state.per_minute, room.users, room.state.last_at));
        self.rooms
            .sort_by(|a, b| (load(a), &a.room).cmp(&(load(b), &b.room)));
        self.rooms.truncate(limit.into());
    }
}
