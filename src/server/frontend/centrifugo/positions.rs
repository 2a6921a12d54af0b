//! The positions that a client has in its channels.
//!
//! A library remembers the position of the last message in a channel, or else that at which it has subscribed. In a quiet
//! channel this position gets too old to recover from. The protocol can replace it only by a new subscription.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use ringpost_base::id::RoomName;
use ringpost_chat::{Position, Resume};
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::centrifugo::position_of;

use super::format::Format;
use super::proto::SubscribeRequest;

/// Bytes by which a `connect` command may exceed other messages, for the positions in its `subs`. That is enough for 2,000
/// channels with names of 35 bytes.
pub(super) const POSITIONS_BYTES_MAX: usize = 256 * 1024;
/// About the size of such a position in JSON without its name, in bytes.
const POSITION_BYTES: usize = 96;

/// Returns the position from which a client wants to recover a channel, if it does.
pub(super) fn recovers_from(command: &SubscribeRequest) -> Option<Resume> {
    let position = command
        .recover
        .then(|| position_of(&command.epoch, command.offset))?;
    Some(position.map_or(Resume::Unknown, Resume::After))
}

/// Returns the position from which a client would recover this message first.
pub(super) fn position_before(message: &StoredMessage) -> Position {
    Position {
        offset: message.position.offset.saturating_sub(1),
        ..message.position
    }
}

/// A position in a channel, with its age.
#[derive(Debug, Clone, Copy)]
pub(super) struct DatedPosition {
    pub position: Position,
    /// When this was the end of the channel, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl From<&StoredMessage> for DatedPosition {
    fn from(stored: &StoredMessage) -> Self {
        Self {
            position: stored.position,
            at_ms: stored.message.ts_ms,
        }
    }
}

/// The present end of a channel that has had no message since the client's position.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChannelEnd {
    end: DatedPosition,
    /// A position of the client is replaced at this age.
    age_max_ms: u64,
}

impl ChannelEnd {
    /// A client can recover from a position for `valid_ms`. It gets a new one after a quarter to a half of that time,
    /// depending on its `random` number, so that the clients of a room do not all subscribe again at once.
    pub fn new(end: DatedPosition, valid_ms: u64, random: u64) -> Self {
        let age_max_ms = valid_ms / 4 + random % (valid_ms / 4).max(1);
        Self { end, age_max_ms }
    }

    /// Returns the end of the channel, if it should replace the client's `own` position.
    ///
    /// A client that follows joins and leaves also moves to each new epoch. A new epoch means that the channel has a new
    /// owner, and joins and leaves may have been lost in the change.
    pub fn replacing(self, own: DatedPosition, follows_joins: bool) -> Option<DatedPosition> {
        let is_new_epoch = self.end.position.epoch != own.position.epoch;
        let is_later = is_new_epoch || self.end.position.offset > own.position.offset;
        let is_old = self.end.at_ms.saturating_sub(own.at_ms) >= self.age_max_ms;
        (is_later && is_old || is_new_epoch && follows_joins).then_some(self.end)
    }
}

/// The bytes that are left for positions in a client's next `connect` command.
///
/// The libraries send a position for each server-side subscription that is recoverable. With too many, the command would be
/// refused as too large, and the client could never connect again. So further subscriptions are not recoverable.
#[derive(Debug)]
pub(super) struct PositionBudget(usize);

impl PositionBudget {
    /// Returns the whole budget. For server-sent events the command is in the URL, where it grows by half, and shares
    /// `header_bytes_max` with the token and the headers.
    pub fn new(format: Format, header_bytes_max: usize) -> Self {
        Self(match format {
            Format::EventStream => POSITIONS_BYTES_MAX.min(header_bytes_max / 3),
            _ => POSITIONS_BYTES_MAX,
        })
    }

    /// Takes the bytes for the position in a room. Returns false if too few are left.
    pub fn take(&mut self, room: &RoomName) -> bool {
        let left = self.0.checked_sub(Self::cost(room));
        self.0 = left.unwrap_or(self.0);
        left.is_some()
    }

    /// Gives back what [`Self::take`] has taken.
    pub fn release(&mut self, room: &RoomName) {
        self.0 += Self::cost(room);
    }

    fn cost(room: &RoomName) -> usize {
        let percent_encoded = |byte: u8| {
            if byte.is_ascii_alphanumeric() || byte == b'-' {
                1
            } else {
                3
            }
        };
        POSITION_BYTES + room.as_str().bytes().map(percent_encoded).sum::<usize>()
    }
}

/// The rooms that a client has named in its `connect` command, but is not subscribed to any more.
///
/// The library for Go reports them as unsubscribed but keeps them, and later ignores the push `subscribe` for them unless an
/// `unsubscribe` comes first. There are at most `--max-rooms-per-user`. Only their hashes are kept, because a client may
/// invent long names. A collision causes a needless push.
#[derive(Debug, Default)]
pub(super) struct StaleRooms(Box<[u32]>);

impl StaleRooms {
    /// Counts all these rooms as stale, until they are removed.
    pub fn new<'a>(rooms: impl IntoIterator<Item = &'a RoomName>) -> Self {
        Self(rooms.into_iter().map(Self::hash).collect())
    }

    /// Removes rooms that the client is subscribed to now. Returns whether any of them was stale.
    pub fn remove<'a>(&mut self, rooms: impl IntoIterator<Item = &'a RoomName>) -> bool {
        let subscribed: HashSet<_> = rooms.into_iter().map(Self::hash).collect();
        let before = self.0.len();
        let hashes = self.0.iter().copied();
        self.0 = hashes.filter(|hash| !subscribed.contains(hash)).collect();
        self.0.len() < before
    }

    fn hash(room: &RoomName) -> u32 {
        let mut hasher = DefaultHasher::new();
        room.hash(&mut hasher);
        (hasher.finish() >> 32) as u32
    }
}
