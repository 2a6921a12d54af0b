//! What replies say about a room: where its messages start for a client, and who is in it.

use ringpost_base::id::UserId;
use ringpost_chat::Position;

/// A page of a roster, ordered by user id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RosterPage {
    /// Number of all users in the room.
    pub count: u64,
    /// The users of this page.
    pub users: Vec<UserId>,
    /// True if another page follows.
    pub more: bool,
}

/// Maximum size of one page of missed messages, in bytes.
pub const PAGE_BYTES: usize = 64 * 1024;

/// The position after which a client gets the messages of a stream, and whether its resume was complete:
/// true if nothing after the client's own position is missing, `None` if the client gave no position.
pub type Start = (Position, Option<bool>);
