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
    /// Whether to discard an earlier import first. Only a room's first portion may set this, except
    /// in a check, where they all must.
    pub replaces: bool,
    /// In a check, the [`Imported::pending`] of the room's previous portion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<u32>,
}

/// The result of importing a [`Portion`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The rejected lines, by index and with the reason. If there are any, nothing was written.
    #[serde(deserialize_with = "bounded_list")]
    pub ignored: Vec<(u32, String)>,
    /// The number of messages that are older than `--archive-age`.
    pub expired: u32,
    /// Identifies the room's message lines through this portion.
    pub digest: u64,
    /// The lines that were left out because of a later change, such as an erasure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "bounded_list")]
    pub skipped: Vec<(u32, String)>,
    /// Set by a check once a portion would have been written: how many members that would add.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<u32>,
    /// Set by a check: the owner's `--dedupe-window`. The caller must compare the lines of
    /// different portions with each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedupe_ms: Option<u64>,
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

/// Replies like [`ImportRooms`], but writes nothing. It is a request of its own because a node of
/// 0.6.0 would ignore a flag, and write.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckRooms(#[serde(deserialize_with = "bounded_list")] pub Vec<Portion>);

impl Rpc for CheckRooms {
    const NAME: &'static str = "check_rooms";
    type Reply = <ImportRooms as Rpc>::Reply;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}
