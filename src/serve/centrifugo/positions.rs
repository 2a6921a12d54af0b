//! Keeps a client's channel positions recoverable.
//!
//! An SDK remembers the position of the last message in each channel, or the position at which it
//! subscribed. In a quiet channel, that position eventually becomes too old to recover from, and
//! the protocol can replace it only by renewing the subscription.
//!
//! The node therefore reports the current end of a quiet channel (`ChannelEnd`), and we renew the
//! subscription at that position well before the old one expires.
//!
//! This module also holds two helpers for the positions that a client lists in its `connect`
//! command: `PositionBudget` limits their size, and `StaleRooms` tracks those that no longer have a
//! subscription.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use ringpost_chat::{Position, Resume};
use ringpost_common::id::RoomName;
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::centrifugo::parse_position;
use ringpost_protocol::client::centrifugo::proto::SubscribeRequest;

use super::format::Format;

/// Extra bytes allowed in a `connect` command for the positions in its `subs` field. This is enough
/// for 2,000 channels with 35-byte names.
pub(super) const POSITIONS_BYTES_MAX: usize = 256 * 1024;
/// Approximate size of one `subs` entry in JSON, excluding the channel name.
const POSITION_BYTES: usize = 96;

/// Returns the position that the client wants to recover from, if it requested recovery.
pub(super) fn recovers_from(command: &SubscribeRequest) -> Option<Resume> {
    if !command.recover {
        return None;
    }
    let position = parse_position(&command.epoch, command.offset);
    Some(position.map_or(Resume::Unknown, Resume::After))
}

/// Returns the position just before `message`, from which recovery would deliver it first.
pub(super) fn position_before(message: &StoredMessage) -> Position {
    Position {
        offset: message.position.offset.saturating_sub(1),
        ..message.position
    }
}

/// A channel position with a timestamp.
#[derive(Debug, Clone, Copy)]
pub(super) struct DatedPosition {
    pub position: Position,
    /// When this position was the end of the channel, in milliseconds since the Unix epoch.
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

/// The current end of a channel that has had no messages since the client's position.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChannelEnd {
    end: DatedPosition,
    /// The age at which the client's position is replaced.
    age_max_ms: u64,
}

impl ChannelEnd {
    /// Positions stay recoverable for `valid_ms`. Each client's position is replaced after 25-50%
    /// of that time, depending on `random`, so that a room's clients do not all resubscribe
    /// together.
    pub fn new(end: DatedPosition, valid_ms: u64, random: u64) -> Self {
        let age_max_ms = valid_ms / 4 + random % (valid_ms / 4).max(1);
        Self { end, age_max_ms }
    }

    /// Returns the end of the channel if it should replace the client's `current` position.
    ///
    /// A client that follows joins and leaves is also moved whenever the epoch changes. A new epoch
    /// means a new owner, and joins and leaves may have been lost in the transition.
    pub fn replacing(self, current: DatedPosition, follows_joins: bool) -> Option<DatedPosition> {
        let is_new_epoch = self.end.position.epoch != current.position.epoch;
        let is_later = is_new_epoch || self.end.position.offset > current.position.offset;
        let is_old = self.end.at_ms.saturating_sub(current.at_ms) >= self.age_max_ms;
        (is_later && is_old || is_new_epoch && follows_joins).then_some(self.end)
    }
}

/// The space remaining for positions in the client's next `connect` command, in bytes.
///
/// The SDKs send a position for every recoverable server-side subscription. With too many of them,
/// the command would be rejected as too large, and the client could never reconnect. Once the
/// budget is exhausted, further subscriptions are therefore marked as non-recoverable.
#[derive(Debug)]
pub(super) struct PositionBudget(usize);

impl PositionBudget {
    /// Creates a full budget.
    ///
    /// With server-sent events, the command is sent in the URL, where encoding makes it 50% larger
    /// and it shares `header_bytes_max` with the token and other headers.
    pub fn new(format: Format, header_bytes_max: usize) -> Self {
        Self(match format {
            Format::EventStream => POSITIONS_BYTES_MAX.min(header_bytes_max / 3),
            _ => POSITIONS_BYTES_MAX,
        })
    }

    /// Reserves space for a position in `room`. Returns `false` if there is not enough left.
    pub fn take(&mut self, room: &RoomName) -> bool {
        let Some(remaining) = self.0.checked_sub(Self::cost(room)) else {
            return false;
        };
        self.0 = remaining;
        true
    }

    /// Releases the space reserved by [`Self::take`].
    pub fn release(&mut self, room: &RoomName) {
        self.0 += Self::cost(room);
    }

    fn cost(room: &RoomName) -> usize {
        let encoded_len = |byte: u8| {
            if byte.is_ascii_alphanumeric() || byte == b'-' {
                1
            } else {
                3
            }
        };
        POSITION_BYTES + room.as_str().bytes().map(encoded_len).sum::<usize>()
    }
}

/// Rooms that the client listed in its `connect` command, but is no longer subscribed to.
///
/// The Go SDK reports these as unsubscribed but keeps their state, and then ignores a `subscribe`
/// push for them unless it is preceded by an `unsubscribe`.
///
/// The set holds at most `--max-rooms-per-user` entries. It stores only hashes, because a client
/// can make up long names. A collision merely causes a redundant push.
#[derive(Debug, Default)]
pub(super) struct StaleRooms(Box<[u32]>);

impl StaleRooms {
    /// Marks all of `rooms` as stale until they are removed.
    pub fn new<'a>(rooms: impl IntoIterator<Item = &'a RoomName>) -> Self {
        Self(rooms.into_iter().map(Self::hash).collect())
    }

    /// Removes rooms that the client is now subscribed to. Returns whether any of them was stale.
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
