//! The lists of a user's conversations and of a room's members.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::messages::{Message, Position, unchanged};

/// A page of the rooms of which the user is a member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Conversations {
    /// Number of unread messages in all rooms that have answered, not only in those of this page. Each room counts as its
    /// [`Alerts`] say.
    pub unread: u64,
    /// The rooms, the most recent first.
    pub rooms: Vec<Conversation>,
    /// Pass this as `after` to get the next page. `None` on the last page.
    pub next: Option<String>,
    /// Rooms that are missing from the list because their owner did not answer. Ask again later.
    #[serde(default)]
    pub unavailable: Vec<String>,
}

/// A room, as one of its members sees it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Conversation {
    /// The room's name.
    pub room: String,
    /// What the member may do.
    #[serde(rename = "rights")]
    pub permissions: Permissions,
    /// Number of others' messages after `read`. One that grows counts from its end.
    pub unread: u64,
    /// Number of those that mention the member.
    #[serde(default)]
    pub mentions: u64,
    /// What the backend keeps about the room: a JSON object as text.
    #[serde(default = "no_data", deserialize_with = "unchanged")]
    pub data: String,
    /// The member's own settings.
    #[serde(default)]
    pub prefs: Prefs,
    /// The member's read position.
    pub read: Position,
    /// The end of the room's stream when the list was made. `unread` and `last` describe the room at this position.
    pub top: Position,
    /// The current connection delivers the messages and changes after this position. `None` until the session listens to the room.
    pub start: Option<Position>,
    /// When the user became a member, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub added_ts: u64,
    /// The last message that is not silent, unless the member may see none. A body over 512 bytes
    /// is replaced by a preview, and marked as [truncated](Message::truncated).
    pub last: Option<Message>,
}

/// A page of the members of a room.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// Total number of members.
    pub count: u64,
    /// The members of this page, in a stable order.
    pub members: Vec<Member>,
    /// Pass this as `after` to get the next page. `None` on the last page.
    pub next: Option<String>,
}

/// A member of a room. Unlike a join, a membership outlives the user's connections.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The user's id.
    pub user: String,
    /// What the member may do.
    #[serde(rename = "rights")]
    pub permissions: Permissions,
    /// The member's read position.
    pub read: Position,
    /// What the backend keeps about the member: a JSON object as text.
    #[serde(default = "no_data", deserialize_with = "unchanged")]
    pub data: String,
}

/// A member's own settings for a room. No other user sees them, and they end with the membership.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Prefs {
    /// Which messages count in [`Conversations::unread`], and cause a push.
    pub alerts: Alerts,
    /// Whatever else the program keeps: a JSON object as text.
    #[serde(deserialize_with = "unchanged")]
    pub data: String,
}

impl Default for Prefs {
    fn default() -> Self {
        let (alerts, data) = (Alerts::All, no_data());
        Self { alerts, data }
    }
}

/// A change of [`Prefs`], for [`Client::prefs`](super::Client::prefs). A field that is `None` changes nothing.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct PrefsPatch<'a> {
    /// Replaces [`Prefs::alerts`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Alerts>,
    /// A JSON object. Each of its keys replaces that of [`Prefs::data`], or removes it if the value is `null`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<&'a RawValue>,
}

/// Says which unread messages of a room count in the total, and cause a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Alerts {
    /// Each of them.
    All,
    /// Only those that mention the member.
    Mentions,
    /// None: the room is muted.
    None,
}

/// Returns the data of a list from a node that is too old to have any.
fn no_data() -> String {
    "{}".to_owned()
}

/// What a member may do in its room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum Permissions {
    /// `r`: the member gets the messages, the history and the presence.
    #[serde(rename = "r")]
    Read,
    /// `rw`: the member may send, too.
    #[serde(rename = "rw")]
    ReadWrite,
}
