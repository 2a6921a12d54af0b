//! The lists of a user's conversations and of a room's members.

use serde::Deserialize;

use super::messages::{Message, Position};

/// A page of the rooms of which the user is a member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Conversations {
    /// Number of unread messages in all rooms that have answered, not only in those of this page.
    pub unread: u64,
    /// The rooms, the newest last message first.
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
    pub rights: Rights,
    /// Number of others' messages after `read`. One that grows counts from its end.
    pub unread: u64,
    /// The member's read position.
    pub read: Position,
    /// The end of the room's stream when the list was made. `unread` and `last` describe the room at this position.
    pub top: Position,
    /// The current connection delivers the messages and changes after this position. `None` until the session listens to the room.
    pub start: Option<Position>,
    /// The last message, unless the member may see none.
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
    pub rights: Rights,
    /// The member's read position.
    pub read: Position,
}

/// What a member may do in its room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum Rights {
    /// `r`: the member gets the messages, the history and the presence.
    #[serde(rename = "r")]
    Read,
    /// `rw`: the member may send, too.
    #[serde(rename = "rw")]
    ReadWrite,
}
