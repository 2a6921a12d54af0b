//! What Centrifugo's client protocol and its server API have in common: the names of channels, the numbers of errors, the
//! tags of publications, and the reading of history.

mod history;
mod json;
mod position;
pub mod proto;
mod tags;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::StreamKey;

use super::request::{checked_room, checked_user};

pub use history::{HistoryError, HistoryReader};
pub use position::position_of;
pub use tags::tags_of;

/// Begins the name of the channel that is a user's inbox.
pub const INBOX: char = '#';

/// Error: the rules do not list the namespace of the channel.
pub const UNKNOWN_CHANNEL: u32 = 102;
/// Error: messages behind the client's position are missing.
pub const UNRECOVERABLE_POSITION: u32 = 112;

/// Returns the name of a stream's channel.
pub fn channel_of(stream: &StreamKey) -> String {
    match stream {
        StreamKey::Inbox(user) => format!("{INBOX}{user}"),
        StreamKey::Room(room) => room.as_str().to_owned(),
    }
}

/// Returns the stream of a channel. Fails if the name is not that of a user or room.
pub fn stream_of(channel: &str) -> Result<StreamKey, Rejection> {
    match channel.strip_prefix(INBOX) {
        Some(user) => checked_user(user).map(StreamKey::Inbox),
        None => checked_room(channel).map(StreamKey::Room),
    }
}

/// Returns the protocol's code for an error of the node.
pub fn number_of(code: ErrorCode) -> u32 {
    match code {
        ErrorCode::Offline | ErrorCode::Unreachable | ErrorCode::Unknown => 100,
        ErrorCode::NotAllowed => 103,
        ErrorCode::TooLarge | ErrorCode::InboxFull => 106,
        ErrorCode::BadRequest | ErrorCode::IdReused | ErrorCode::NotFound | ErrorCode::Closed => {
            107
        }
        ErrorCode::Unsupported => 108,
        ErrorCode::RateLimited => 111,
    }
}
