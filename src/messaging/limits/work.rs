//! Estimates of work, in microseconds of CPU time. [`super::user_work`] has the budget they count in.
//!
//! A request needs no entry here: the I/O shell measures what it costs. Estimates cover only
//!
//! - work that is booked in advance, because a user could otherwise start hundreds of expensive
//!   requests before the first one has been measured, and
//! - work that cannot be measured per user, because it is batched with that of others or runs in
//!   the database.

use ringpost_chat::StreamHistory;

/// Replicating and delivering a small message. `just compare` measures about this at full load.
pub const MESSAGE_US: u32 = 20;
/// Replicating and delivering 1 KiB of a message, beyond what is measured.
const MESSAGE_KIB_US: u32 = 3;
/// Copying 1 KiB between sockets.
const KIB_US: u32 = 5;
/// Encoding and writing a small message of a page or a replay.
const STORED_US: u32 = 3;
/// Subscribing to a room or to presence. The sessions of a node share one registration at the owner.
pub const ROOM_US: u32 = 10;
/// Summarizing one room for a room list.
const SUMMARY_US: u32 = 5;
/// The handshake and the registration of a session, which precede its first measurement.
pub const SESSION_US: u32 = 200;
/// A round trip to an owner for a short page.
pub const PAGE_US: u32 = 150;
/// The database's work to find one archived message.
pub const LOOKUP_US: u32 = 200;
/// The database's work to read a page of the archive.
pub const ARCHIVE_US: u32 = 1000;

/// Estimates the work that a message of this size causes downstream of its sender's connection.
pub fn of_message(bytes: usize) -> u32 {
    times(bytes / 1024, MESSAGE_KIB_US).saturating_add(MESSAGE_US)
}

/// Estimates reading this many stored messages of this total size.
pub fn of_stored(messages: usize, bytes: usize) -> u32 {
    times(messages, STORED_US).saturating_add(times(bytes / 1024, KIB_US))
}

/// Estimates replaying a page.
pub fn of_history(page: &StreamHistory) -> u32 {
    let sizes = page.messages.iter().map(|(_, message)| message.size());
    of_stored(page.messages.len(), sizes.sum())
}

/// Estimates subscribing a session to this many rooms.
pub fn of_rooms(rooms: usize) -> u32 {
    times(rooms, ROOM_US)
}

/// Estimates a room list that consults the owners of this many rooms.
pub fn of_conversations(rooms: usize) -> u32 {
    times(rooms, SUMMARY_US)
}

fn times(count: usize, each_us: u32) -> u32 {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    count.saturating_mul(each_us)
}
