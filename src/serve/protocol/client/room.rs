//! Room types shared by replies and events: server-side subscriptions, start positions and rosters.

use ringpost_chat::{Position, Resume};
use ringpost_common::id::{RoomName, UserId};
use ringpost_common::rpc::{bounded_list, optional_safe_integer, safe_integer};
use serde::{Deserialize, Serialize};

use super::body::optional_json;
use super::presence::JoinPresence;

/// A room subscription created by a backend. Access rules and tokens are not consulted, and cannot
/// end it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub room: RoomName,
    /// Replays the messages after this position. `None` replays nothing.
    pub since: Option<Resume>,
    /// When the subscription expires, in milliseconds since the Unix epoch.
    #[serde(default, deserialize_with = "optional_safe_integer")]
    pub expires_at: Option<u64>,
    /// A JSON value to pass to the client.
    #[serde(default, deserialize_with = "optional_json")]
    pub data: Option<Box<str>>,
    /// How the sessions participate in the room's presence.
    pub presence: JoinPresence,
    /// Whether to tell the client that it can resume from its position, if its protocol supports
    /// that.
    pub is_recoverable: bool,
    /// Whether to tell the client that it will be notified of gaps, if its protocol supports that.
    pub is_positioned: bool,
}

/// A page of a room's roster (the users who have joined it), ordered by user ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterPage {
    /// The total number of users in the room.
    #[serde(deserialize_with = "safe_integer")]
    pub count: u64,
    /// The users on this page.
    #[serde(deserialize_with = "bounded_list")]
    pub users: Vec<UserId>,
    /// Whether another page follows.
    pub more: bool,
}

/// Maximum size of one page of missed messages, in bytes.
pub const PAGE_BYTES: usize = 64 * 1024;

/// The position after which a client receives a stream's messages, and whether it resumed without a
/// gap.
///
/// The flag is `Some(true)` if no messages after the client's position are missing, and `None` if
/// the client did not supply a position.
pub type Start = (Position, Option<bool>);
