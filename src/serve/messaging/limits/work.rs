//! Cost estimates in microseconds of CPU time, which are charged to the budgets in
//! [`super::user_work`].
//!
//! Most requests need no estimate, because the server measures their actual cost. Estimates are
//! used only for:
//!
//! - work that is booked in advance, because a user could otherwise start hundreds of expensive
//!   requests before the first one is measured;
//! - work that cannot be measured per user, because it is batched with other users' work or runs in
//!   the database.

use ringpost_chat::StreamHistory;

/// Replicating and delivering a small message. This is roughly what `just compare` measures at full
/// load.
pub const MESSAGE_US: u32 = 20;
/// The unmeasured cost of replicating and delivering each KiB of a message.
const MESSAGE_KIB_US: u32 = 3;
/// Copying 1 KiB between sockets.
const KIB_US: u32 = 5;
/// Encoding and writing one small message in a page or replay.
const STORED_US: u32 = 3;
/// Subscribing to a room or to presence. All sessions on a node share one registration with the
/// owner.
pub const ROOM_US: u32 = 10;
/// Summarizing one room for a room list.
const SUMMARY_US: u32 = 5;
/// A session's handshake and registration, which happen before measurement starts.
pub const SESSION_US: u32 = 200;
/// A round trip to an owner for a short page.
pub const PAGE_US: u32 = 150;
/// Looking up one archived message in the database.
pub const LOOKUP_US: u32 = 200;
/// Reading one page of the archive from the database.
pub const ARCHIVE_US: u32 = 1000;
/// Loading a passive room from the database, replicating it, and passivating it again later.
pub const ACTIVATION_US: u32 = 2000;

/// Estimates the cost of a message of the given size after it leaves its sender's connection.
pub fn message_cost(bytes: usize) -> u32 {
    times(bytes / 1024, MESSAGE_KIB_US).saturating_add(MESSAGE_US)
}

/// Estimates the cost of reading `messages` stored messages that total `bytes`.
pub fn read_cost(messages: usize, bytes: usize) -> u32 {
    times(messages, STORED_US).saturating_add(times(bytes / 1024, KIB_US))
}

/// Estimates the cost of replaying a page.
pub fn replay_cost(page: &StreamHistory) -> u32 {
    let sizes = page.messages.iter().map(|(_, message)| message.size());
    read_cost(page.messages.len(), sizes.sum())
}

/// Estimates the cost of subscribing a session to `rooms` rooms.
pub fn subscribe_cost(rooms: usize) -> u32 {
    times(rooms, ROOM_US)
}

/// Estimates the cost of a room list that queries the owners of `rooms` rooms.
pub fn room_list_cost(rooms: usize) -> u32 {
    times(rooms, SUMMARY_US)
}

fn times(count: usize, each_us: u32) -> u32 {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    count.saturating_mul(each_us)
}
