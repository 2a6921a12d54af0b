//! The queries that a node sends to its peers on behalf of an operator, and their responses.
//!
//! Responses travel between nodes in the same JSON format that the operator receives, and no node
//! acts on them. A node whose response cannot be parsed is reported as missing.

use std::cmp::Reverse;
use std::net::SocketAddr;

use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::{Rpc, safe_integer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::activity::Activity;
use super::tail::TailRequest;

/// An operator's request, as sent to a single node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inspection {
    /// Requests the node's [`SubjectReport`] for a user or room.
    Subject(StreamKey),
    /// Requests a [`RoomRanking`] of the rooms that the node owns. The ranking is computed in
    /// several parts, so that each request finishes quickly.
    Rooms {
        /// Only rooms whose names start with this prefix are included.
        prefix: String,
        /// The maximum number of rooms.
        limit: u16,
        /// The zero-based index of the part.
        part: u8,
    },
    /// Like [`Self::Rooms`], but requests the [`RoomsInRange`].
    RoomsByName {
        range: RoomRange,
        /// The zero-based index of the part.
        part: u8,
    },
    /// Polls a tail. The response is a `TailBatch`, or `null` if the node has too many tails.
    Tail(TailRequest),
    /// Requests the node's metric samples after this time, in milliseconds since the Unix epoch.
    Stats(#[serde(deserialize_with = "safe_integer")] u64),
    /// Requests the node's current settings. The response is `null` if the host application does
    /// not expose them.
    Settings,
    /// Replaces the log filter. The response is the new filter, or `null` if the host application
    /// does not support changing it.
    SetLogFilter(String),
    /// Tells the node to drain and exit. The response is `false` if the host application does not
    /// support this.
    Leave,
}

/// The reply is JSON, whose schema depends on the variant.
impl Rpc for Inspection {
    const NAME: &'static str = "inspect";
    type Reply = String;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Information about a client, captured during the handshake.
#[derive(Debug)]
pub struct ClientInfo {
    pub address: SocketAddr,
    pub user_agent: Option<Box<str>>,
    pub protocol: &'static str,
}

/// A session, as reported by the node that it is connected to.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionDetails {
    pub node: String,
    pub session: String,
    /// When the session started, in milliseconds since the Unix epoch.
    pub since: u64,
    #[serde(flatten)]
    pub client: ClientDetails,
}

/// Session details that only the session's own node can supply.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ClientDetails {
    /// The client's IP address and port.
    pub address: String,
    /// The client's `User-Agent` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<Box<str>>,
    /// The protocol that the client uses.
    pub protocol: String,
    /// Up to 100 of the rooms that the session has joined.
    pub rooms: Vec<String>,
    /// The total number of rooms that the session has joined.
    pub room_count: usize,
    /// The size of the replies and stored messages waiting to be written to the client.
    pub queued_bytes: usize,
}

/// A report on a user or room, either from one node or merged across the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SubjectReport {
    pub sessions: Vec<SessionDetails>,
    /// Set only by the room's owner.
    pub room: Option<RoomSummary>,
    pub recent: Vec<Activity>,
}

/// A summary of a room, as reported by its owner.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RoomSummary {
    pub room: String,
    /// The number of users who have joined.
    pub users: u64,
    #[schema(inline)]
    #[serde(flatten)]
    pub state: RoomState,
}

/// A room's owner and storage statistics.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RoomState {
    pub owner: String,
    /// Set if only the archive has the room. Its members and messages are then not counted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passive: bool,
    pub members: usize,
    /// The number of messages in memory.
    pub stored: usize,
    /// The number of stored messages from the last minute.
    pub per_minute: usize,
    /// The time of the last stored message, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_at: Option<u64>,
}

/// Selects the first rooms in name order that match `prefix`, `after` and `before`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomRange {
    pub prefix: String,
    /// The last room on the previous page.
    pub after: Option<RoomName>,
    /// Set once `limit` rooms up to this one are known, so that no later ones are summarized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<RoomName>,
    /// The maximum number of rooms.
    pub limit: u16,
}

impl RoomRange {
    /// Returns whether a room matches, regardless of the limit.
    pub fn contains(&self, room: &RoomName) -> bool {
        room.as_str().starts_with(&self.prefix)
            && Some(room) > self.after.as_ref()
            && self.before.as_ref().is_none_or(|before| room < before)
    }
}

/// The rooms in a [`RoomRange`] that a node owns and has in memory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RoomsInRange {
    /// Sorted by name.
    pub rooms: Vec<RoomSummary>,
    /// The partitions that were searched.
    pub partitions: Vec<usize>,
    /// Whether the node has another part to report.
    pub more: bool,
}

/// The busiest rooms in a set of rooms.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RoomRanking {
    pub rooms: Vec<RoomSummary>,
    /// The number of rooms in the set, including those that are not listed.
    pub total: usize,
    /// Whether the node has another part to report.
    pub more: bool,
}

impl RoomRanking {
    /// Merges in another ranking, keeping the `limit` busiest rooms.
    pub fn merge(&mut self, other: Self, limit: u16) {
        self.total = self.total.saturating_add(other.total);
        self.rooms.extend(other.rooms);
        self.keep_busiest(limit);
    }

    /// Sorts the rooms with the busiest first, and truncates the list to `limit`.
    pub fn keep_busiest(&mut self, limit: u16) {
        let load =
            |room: &RoomSummary| Reverse((room.state.per_minute, room.users, room.state.last_at));
        self.rooms
            .sort_by(|a, b| (load(a), &a.room).cmp(&(load(b), &b.room)));
        self.rooms.truncate(limit.into());
    }
}
