//! The request that carries lines to their rooms' owner.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::{Rpc, bounded_list};
use serde::{Deserialize, Serialize};

/// Consecutive lines of one room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portion {
    pub room: RoomName,
    /// Each ends with a line feed.
    pub lines: String,
    /// The [`Imported::digest`] of the room's previous portion, or 0.
    pub digest: u64,
    /// Whether the room has no further lines.
    pub is_last: bool,
    /// Whether to discard an earlier import first. Only a room's first portion may set this.
    pub replaces: bool,
}

/// The result of importing a [`Portion`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The lines that the room neither had nor has now, by index and with the reason.
    #[serde(deserialize_with = "bounded_list")]
    pub ignored: Vec<(u32, String)>,
    /// The number of messages that are older than `--archive-age`.
    pub expired: u32,
    /// Identifies the room's message lines through this portion.
    pub digest: u64,
}

/// Imports portions in one transaction of the archive. Replies with a result for each. After an
/// error, a room may be unreachable until its portion has been retried.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImportRooms(#[serde(deserialize_with = "bounded_list")] pub Vec<Portion>);

impl Rpc for ImportRooms {
    const NAME: &'static str = "import_rooms";
    type Reply = Vec<Result<Imported, Outcome>>;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}
