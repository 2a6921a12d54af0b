//! Limits for the work that one session causes, in one turn and in one second.
//!
//! The message rate counts requests. But a `join` of 1,000 rooms takes as long as 1,000 requests, and
//! fragments and pings are not requests. So everything has a cost, in units of about 0.1 µs of one core.
//! When a session exceeds its limit, the node pauses reading from it; nothing is refused. All these costs
//! also count for the session's user ([`super::user_work`]), and so do messages and the contents of pages.
//!
//! A *turn* is the work that a session does before its task yields to other sessions.

use std::time::Duration;

use super::rate::{Bucket, Rate};
use crate::protocol::{Request, SendKind};
use crate::store::StreamHistory;

/// Decoding a frame.
pub const FRAME: u32 = 1;
/// Answering a ping.
pub const PING: u32 = 8;
/// Joining or leaving one room.
pub const ROOM: u32 = 32;
/// A message that the message rate counts.
pub const MESSAGE: u32 = 64;
/// Finding the target of a change among the messages of a stream, and rebuilding that message.
const SEARCH: u32 = 256;
/// Looking up a user.
const USER: u32 = 8;
/// Listing a page of the members of a room, or checking the signature of a token.
pub const PAGE: u32 = 512;
/// The minimum cost of a page that may have needed the archive, whose database connections all users share.
pub const ARCHIVE: u32 = 4 * PAGE;
/// A message in a page: it is copied, sent between nodes and encoded.
const PAGE_MESSAGE: u32 = 10;
/// The system calls for one read from a client.
pub const READ: u32 = 32;
/// Opening and closing a session.
pub const SESSION: u32 = 512;
/// Handling 1 KiB of a message.
const KIB: u32 = 16;
/// Parsing 128 bytes of short fields.
const FIELDS: u32 = 12;

/// The work of one turn, about 0.2 ms. Then other sessions run.
const TURN: u32 = 64 * ROOM;
/// Shorter pauses are left out, because their timers would cost more than the work.
pub const PAUSE_MIN: Duration = Duration::from_millis(8);

/// The cost of a request, in addition to the cost of its message.
pub fn of_request(request: &Request<'_>) -> u32 {
    match request {
        Request::Send(send) => match send.meta.kind {
            // The target of an append is nearly always among the last messages.
            SendKind::Message | SendKind::Append { .. } => 0,
            // The owner visits an open message each second, and may have to cancel it.
            SendKind::Open(_)
            | SendKind::Edit { .. }
            | SendKind::Delete { .. }
            | SendKind::Cancel { .. }
            | SendKind::React { .. }
            | SendKind::RoomData
            | SendKind::Prefs => SEARCH,
        },
        Request::Ack { .. } => FRAME,
        Request::Ping { .. } => PING,
        Request::Leave { .. } => ROOM,
        // It is replicated like a stored message, and causes events.
        Request::Read { .. } => MESSAGE,
        Request::Join(join) | Request::JoinClaimed(join) => times(join.rooms.len(), ROOM),
        Request::JoinWithToken { .. } => PAGE + ROOM,
        Request::Presence {
            users, subscribe, ..
        } => of_presence(users.len(), *subscribe),
        Request::RoomPresence { .. }
        | Request::MembersPresence { .. }
        | Request::Clients { .. }
        | Request::History { .. }
        | Request::Rooms { .. }
        | Request::Members { .. }
        | Request::Call(_)
        | Request::RenewRoomToken { .. }
        | Request::Auth { .. } => PAGE,
    }
}

/// The extra cost of a request to its user if the node has an archive. The target of an edit, a delete or a reaction may
/// have to be looked up there. Only the stream's owner knows whether it has to, so the cost is always charged.
pub fn of_lookup(request: &Request<'_>) -> u32 {
    let may_look_up = matches!(request, Request::Send(send)
        if matches!(send.meta.kind, SendKind::Edit { .. } | SendKind::Delete { .. } | SendKind::React { .. }));
    if may_look_up { PAGE } else { 0 }
}

/// The part of [`of_request`] that checks a token. The session's own task does that, so it also counts towards the turn.
pub fn of_signature(request: &Request<'_>) -> u32 {
    let has_token = matches!(
        request,
        Request::Auth { .. } | Request::JoinWithToken { .. } | Request::RenewRoomToken { .. }
    );
    if has_token { PAGE } else { 0 }
}

/// The cost of a signature check that took this long, in addition to [`of_signature`]. One P-521 key
/// takes twenty times as long as that estimate, and a token without a `kid` is tried with all keys.
pub fn of_slow_signature(time: Duration) -> u32 {
    of_time(time).saturating_sub(PAGE)
}

/// The cost of a message of this size, without its request.
pub fn of_message(bytes: usize) -> u32 {
    times(bytes / 1024, KIB).saturating_add(MESSAGE)
}

/// The cost of parsing this many bytes of a request outside its body. It is needed
/// because even a `ping` may be as large as a message.
pub fn of_fields(bytes: usize) -> u32 {
    times(bytes / 128, FIELDS)
}

/// The cost of an append that may have to list this many failed appends for the owner. The keys of about 48 take 1 KiB.
pub fn of_failed_parts(parts: u32) -> u32 {
    (parts / 48).saturating_mul(KIB)
}

/// The cost of stored messages that a client has asked for, with so many bytes together.
pub fn of_stored(messages: usize, bytes: usize) -> u32 {
    times(messages, PAGE_MESSAGE).saturating_add(times(bytes / 1024, KIB))
}

/// The cost of the messages in a page.
pub fn of_history(page: &StreamHistory) -> u32 {
    let sizes = page.messages.iter().map(|(_, message)| message.size());
    of_stored(page.messages.len(), sizes.sum())
}

/// The cost of reporting a session again to so many rooms.
pub fn of_rooms(rooms: usize) -> u32 {
    times(rooms, ROOM)
}

/// The cost of asking whether so many users are online, and of subscribing to that or unsubscribing.
pub fn of_presence(users: usize, subscribe: Option<bool>) -> u32 {
    times(users, USER + subscribe.map_or(0, |_| ROOM))
}

/// The cost of the users in a page of a room's members.
pub fn of_roster(users: usize) -> u32 {
    times(users, USER / 2)
}

/// The cost of a list of conversations. The owners of all `rooms` are asked, whatever the size of the page.
pub fn of_conversations(rooms: usize) -> u32 {
    times(rooms, 2 * USER)
}

/// The cost of work whose time was measured.
pub fn of_time(time: Duration) -> u32 {
    u32::try_from(time.as_nanos() / 100).unwrap_or(u32::MAX)
}

/// The cost of an access check, by the number of patterns that it compares.
pub fn of_check(patterns: usize) -> u32 {
    times(patterns / 4, 1)
}

fn times(count: usize, cost: u32) -> u32 {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    count.saturating_mul(cost)
}

/// The limit for the work of each session. After a pause a client may join `rooms` at once, so that a reconnect does
/// not wait, and then ten times as many rooms a second as it may send messages.
pub fn rate(messages: u32, rooms: usize) -> Rate {
    Rate::new(per_second(messages), burst(rooms))
}

/// The work that a session may cause in a second, by its message rate.
pub fn per_second(messages: u32) -> u32 {
    messages.saturating_mul(10 * ROOM)
}

/// The work that a session may cause at once, by the rooms that it may be in.
pub fn burst(rooms: usize) -> u32 {
    times(rooms, ROOM).max(64 * ROOM)
}

/// The work that one session has caused, in its present turn and towards its rate.
#[derive(Debug, Default)]
pub struct Work {
    turn: u32,
    /// Work that is not charged yet.
    owed: u32,
    /// Work that is not charged to the user yet. It includes `owed`.
    owed_by_user: u32,
    used: Bucket,
}

impl Work {
    /// Counts work towards the turn.
    pub fn step(&mut self, cost: u32) {
        self.turn = self.turn.saturating_add(cost);
    }

    /// Counts work towards the rate.
    pub fn owe(&mut self, cost: u32) {
        self.owed = self.owed.saturating_add(cost);
        self.owe_as_user(cost);
    }

    /// Counts work only towards the user's rate. Use it for work that the session's message rate already limits.
    pub fn owe_as_user(&mut self, cost: u32) {
        self.owed_by_user = self.owed_by_user.saturating_add(cost);
    }

    /// Returns whether so much work is owed that it must be charged before the next request, as it is after each page.
    pub fn is_due(&self) -> bool {
        self.owed >= PAGE || self.owed_by_user >= TURN
    }

    /// Takes the work that is to be charged to the user.
    pub fn take_owed_by_user(&mut self) -> u32 {
        std::mem::take(&mut self.owed_by_user)
    }

    /// Counts work towards both the turn and the rate.
    pub fn add(&mut self, cost: u32) {
        self.step(cost);
        self.owe(cost);
    }

    /// Returns whether the turn of this session is over. If so, its next turn begins.
    pub fn ends_turn(&mut self) -> bool {
        let ends = self.turn >= TURN;
        if ends {
            self.turn = 0;
        }
        ends
    }

    /// Charges the work so far. Returns how long to stop reading from the session, if at all.
    pub fn pause(&mut self, rate: &Rate, now: Duration) -> Option<Duration> {
        let owed = std::mem::take(&mut self.owed);
        let pause = rate.charge(&mut self.used, owed, now);
        (pause >= PAUSE_MIN).then_some(pause)
    }
}

#[cfg(test)]
mod tests;
