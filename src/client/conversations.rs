//! Room lists, member lists and per-room preferences.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::messages::{Message, Position, raw_json};

/// One page of the user's room list, as returned by [`Client::rooms`](super::Client::rooms).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Conversations {
    /// The total unread count across all available rooms, not only those on this page. Each room
    /// contributes according to its [`Alerts`] setting.
    pub unread: u64,
    /// The rooms on this page, most recently active first.
    pub rooms: Vec<Conversation>,
    /// The cursor to pass as `after` to fetch the next page, or `None` on the last page.
    pub next: Option<String>,
    /// Rooms that were omitted because their owner did not respond. Retry later to include them.
    #[serde(default)]
    pub unavailable: Vec<String>,
    /// Whether rooms may be missing because the cluster's archive is unavailable. Retry later to
    /// include them.
    #[serde(default)]
    pub partial: bool,
    pub(crate) changed: Option<Difference>,
}

/// The buckets in which the client's tags are out of date, and the rooms that are in them now.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Difference {
    pub buckets: Vec<usize>,
    pub tags: Vec<(String, u64)>,
}

/// A room, from the point of view of one of its members.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Conversation {
    /// The room name.
    pub room: String,
    /// The member's permissions in the room.
    pub permissions: Permissions,
    /// The number of messages from other users after [`Self::read`]. A streamed message counts
    /// from the point at which it is closed.
    pub unread: u64,
    /// The number of unread messages that mention the member.
    pub mentions: u64,
    /// The room data set by the backend, as a serialized JSON object.
    #[serde(deserialize_with = "raw_json")]
    pub data: String,
    /// The member's preferences for the room.
    pub prefs: Prefs,
    /// The member's read position.
    pub read: Position,
    /// The end of the room's stream when the list was built. [`Self::unread`] and [`Self::last`]
    /// are as of this position.
    pub top: Position,
    /// The position after which the current connection receives live messages and changes, or
    /// `None` if the session is not yet subscribed to the room.
    pub start: Option<Position>,
    /// When the user became a member, in milliseconds since the Unix epoch.
    pub added_ts: u64,
    /// The last non-silent message, or `None` if none is visible to the member. A body over 512
    /// bytes is replaced with a preview and marked as [truncated](Message::truncated).
    pub last: Option<Message>,
    pub(crate) tag: Option<u64>,
}

/// One page of a room's member list, as returned by [`Client::members`](super::Client::members).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// The total number of members in the room.
    pub count: u64,
    /// The members on this page, in a stable order.
    pub members: Vec<Member>,
    /// The cursor to pass as `after` to fetch the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A member of a room.
///
/// Unlike a subscription created by [`Client::join`](super::Client::join), a membership persists
/// when the user disconnects.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The user ID.
    pub user: String,
    /// The member's permissions in the room.
    pub permissions: Permissions,
    /// The position up to which the member has marked messages as read.
    pub read: Position,
    /// The member cannot see, and so has not read, the messages whose `ts` is at most this.
    pub hidden_through_ts: Option<u64>,
    /// The member data set by the backend, as a serialized JSON object.
    #[serde(deserialize_with = "raw_json")]
    pub data: String,
}

/// A member's preferences for a room.
///
/// Preferences are private to the user, and are deleted when the membership ends.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Prefs {
    /// Which messages count toward [`Conversations::unread`] and trigger push notifications.
    pub alerts: Alerts,
    /// Application-defined preferences, as a serialized JSON object.
    #[serde(deserialize_with = "raw_json")]
    pub data: String,
}

impl Default for Prefs {
    fn default() -> Self {
        Self {
            alerts: Alerts::All,
            data: "{}".to_owned(),
        }
    }
}

/// An update to [`Prefs`], for use with [`Client::prefs`](super::Client::prefs).
///
/// Fields set to `None` are left unchanged.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct PrefsPatch<'a> {
    /// The new value of [`Prefs::alerts`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Alerts>,
    /// A JSON object to merge into [`Prefs::data`]. Each key replaces the existing key of the same
    /// name, or removes it if the value is `null`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<&'a RawValue>,
}

/// Controls which of a room's unread messages count toward the total and trigger push
/// notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Alerts {
    /// All messages.
    All,
    /// Only messages that mention the member.
    Mentions,
    /// No messages. The room is muted.
    None,
}

/// A member's permissions in a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum Permissions {
    /// `r`: the member can receive messages, read the history and query presence.
    #[serde(rename = "r")]
    Read,
    /// `rw`: the member can also send messages.
    #[serde(rename = "rw")]
    ReadWrite,
}
