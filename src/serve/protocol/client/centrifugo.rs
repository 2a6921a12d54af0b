//! Code shared by the Centrifugo client protocol and the Centrifugo server API: channel names,
//! error codes, publication tags and history reads.

mod history;
mod json;
mod position;
pub mod proto;
mod tags;

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::StreamKey;

use super::request::{checked_room, checked_user};

pub use history::{HistoryError, HistoryReader};
pub use position::parse_position;
pub use tags::publication_tags;

/// The prefix of a channel that refers to a user's inbox.
pub const INBOX: char = '#';

/// The error code for a channel whose namespace is not listed in the access rules.
pub const UNKNOWN_CHANNEL: u32 = 102;
/// The error code for a position after which some messages are no longer available.
pub const UNRECOVERABLE_POSITION: u32 = 112;

/// Returns the channel name for a stream.
pub fn channel_name(stream: &StreamKey) -> String {
    match stream {
        StreamKey::Inbox(user) => format!("{INBOX}{user}"),
        StreamKey::Room(room) => room.as_str().to_owned(),
    }
}

/// Parses a channel name. Fails unless it contains a valid user ID or room name.
pub fn parse_channel(channel: &str) -> Result<StreamKey, Rejection> {
    match channel.strip_prefix(INBOX) {
        Some(user) => checked_user(user).map(StreamKey::Inbox),
        None => checked_room(channel).map(StreamKey::Room),
    }
}

/// Maps a Ringpost error code to Centrifugo's numeric error code.
pub fn error_number(code: ErrorCode) -> u32 {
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
